//! A restore brings back no access that was revoked after its set.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use e2e::{Cluster, secure, until};

use crate::amnesia::files_in;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The names of the stored credentials, which begin with their policy revision.
fn stored_credentials(cluster: &Cluster) -> Result<Vec<std::path::PathBuf>> {
    let mut files = files_in(cluster.repository().replace("file://", "").as_ref())?;
    files.retain(|file| file.parent().is_some_and(|dir| dir.ends_with("credentials")));
    Ok(files)
}

/// Restores the set into the directory of the first controller, which keeps its certificates.
fn restore_in_place(cluster: &mut Cluster, status: i32, texts: &[&str]) -> Result<()> {
    cluster.kill(0)?;
    let data = cluster.nodes[0].data.clone();
    fs::remove_dir_all(&data)?;
    let restore = format!(
        "restore --from {} --keyring {} --data-dir {}",
        cluster.repository(),
        cluster.keyring().display(),
        data.display()
    );
    cluster
        .admin()
        .cli(cluster, 0)?
        .check(&restore, status, texts)
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_revoked_after_the_set_stays_revoked() -> Result<()> {
    let cluster = secure::prepare(Cluster::empty(None)?, &["snapshots.encrypt=true"])?;
    let mut cluster = cluster.bootstrap(1, 1).await?;
    let kept = cluster.token("kept", "viewer", "").await?;
    let revoked = [
        cluster.token("leaked", "viewer", "").await?,
        cluster.user_with_role("stolen", "viewer", "").await?,
        cluster.user_with_role("demoted", "viewer", "").await?,
    ];
    let mut etcd = cluster.client(0).await?;
    for name in ["stays", "left"] {
        etcd.user_add(name, "password", None).await?;
    }
    let admin = cluster.admin().cli(&cluster, 0)?;
    admin.check("snapshot create --wait", 0, &[])?;

    etcd.user_delete("left").await?;
    for line in [
        "token revoke leaked",
        "revoke user:stolen",
        "unbind user:demoted viewer",
    ] {
        admin.check(&format!("auth {line}"), 0, &[])?;
    }
    let revision = cluster.admin().client(&cluster)?.access_policy().await?.revision;
    until("the revocations are stored", TIMEOUT, || async {
        let stored = stored_credentials(&cluster)?;
        let is_current =
            stored.len() == 1 && stored[0].to_string_lossy().contains(&format!("{revision:020}-"));
        Ok(is_current.then_some(()))
    })
    .await?;

    restore_in_place(&mut cluster, 0, &[])?;
    cluster.start_node(0)?;
    cluster.wait_ready(1).await?;
    kept.cli(&cluster, 0)?.check("service list -n default", 0, &[])?;
    for identity in &revoked {
        identity
            .cli(&cluster, 0)?
            .check("service list -n default", 1, &[])?;
    }
    assert_eq!(cluster.client(0).await?.user_list().await?.users(), ["stays"]);

    fs::write(&stored_credentials(&cluster)?[0], "damaged")?;
    restore_in_place(&mut cluster, 1, &["cannot tell what was revoked later"])
}
