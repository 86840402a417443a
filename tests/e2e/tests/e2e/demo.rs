//! Runs the scenario of `make demo`.

use anyhow::{Result, ensure};

#[tokio::test(flavor = "multi_thread")]
async fn demo_fails_no_request() -> Result<()> {
    let report = e2e::demo::run().await?;
    ensure!(report.responses > 1000, "{report:?}");
    Ok(())
}
