//! Which agents a controller lets attach.

use anyhow::{Context, Result};
use e2e::native::client;
use e2e::{Cluster, fake_agent};
use futures::stream;
use holdfast_client::ErrorKind;
use proto::v1;

#[tokio::test(flavor = "multi_thread")]
async fn agent_below_the_present_protocol_is_refused_and_changes_no_host() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let api = client(&cluster)?;
    let attach = async |name: &str, uid, protocol| {
        let hello = v1::HostHello {
            protocol,
            ..fake_agent::hello(name, uid)
        };
        api.attach_host(fake_agent::outbound(hello, stream::empty()))
            .await
    };
    let _present = attach("present", 1, 5).await?;
    let _later = attach("later", 2, 6).await?;
    // The first would rename a host, and the second would add one.
    for (uid, protocol) in [(1, 4), (3, 0)] {
        let error = attach("old", uid, protocol).await.err().context("it attached")?;
        assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        let expected = format!(
            "the agent of host old speaks protocol {protocol}, but this controller requires protocol 5 or later; upgrade"
        );
        assert!(error.message.contains(&expected), "{error}");
    }
    let mut names: Vec<String> = api.hosts().await?.into_iter().map(|host| host.name).collect();
    names.sort();
    assert_eq!(names, ["later", "present"]);
    Ok(())
}
