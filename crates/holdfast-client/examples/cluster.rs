//! A tour of the client against a running cluster:
//! `cargo run -p holdfast-client --features etcd --example cluster -- 127.0.0.1:2379`.

use holdfast_client::{Client, Credentials, ErrorKind, NewNamespace, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:2379".to_owned());
    }
    let cluster = Client::with_credentials(&endpoints, Options::default(), Credentials::from_env())?;

    let status = cluster.status().await?;
    println!(
        "cluster {:016x}, {} nodes, {} partitions",
        status.cluster_id, status.nodes, status.partitions
    );
    for node in cluster.nodes().await? {
        println!(
            "node {} at {}: {}, leads {} partitions",
            node.id, node.client_address, node.detector, node.leaders
        );
    }

    // The client's session deduplicates retries of this write.
    let namespace = cluster.put_namespace(NewNamespace::named("example")).await?;
    println!("namespace {} has ID {}", namespace.name, namespace.id);

    // An error's kind tells the caller what to do next.
    let mut duplicate = NewNamespace::named("example");
    duplicate.create_only = true;
    match cluster.put_namespace(duplicate).await {
        Err(error) if error.kind == ErrorKind::Refused => println!("refused as expected: {error}"),
        Err(error) => return Err(error.into()),
        Ok(_) => return Err("a namespace was created twice".into()),
    }

    // Keys are read and written with the etcd client.
    let mut kv = cluster.kv("example").await?;
    let put = kv.put("greeting", "hello", None).await?;
    println!("revision {}", put.header().map_or(0, |header| header.revision()));
    let got = kv.get("greeting", None).await?;
    println!(
        "{}",
        got.kvs()
            .first()
            .map_or("(not found)", |entry| entry.value_str().unwrap_or("(not UTF-8)"))
    );
    Ok(())
}
