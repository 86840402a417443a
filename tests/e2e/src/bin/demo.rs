//! The program behind `make demo`.

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let report = e2e::demo::run().await?;
    println!();
    println!("successful requests  {}", report.responses);
    println!("failed requests      0");
    println!("maximum latency      {} ms", report.max_latency.as_millis());
    Ok(())
}
