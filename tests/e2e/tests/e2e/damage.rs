//! Damages each file of a stopped controller in turn. Alone, it has every write or says why not. In a cluster, it heals.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::{Cluster, until};

use crate::amnesia::{
    assert_has_keys, count_keys, files_in, last_records, put_keys, replace_directory, wait_healthy,
};
use crate::identity::copy_directory;

const TIMEOUT: Duration = Duration::from_secs(90);
const KEYS: usize = 6;

/// One way to damage a data directory.
struct Damage {
    /// Relative to the directory.
    file: PathBuf,
    description: String,
    /// `None` deletes the file.
    contents: Option<Vec<u8>>,
}

impl Damage {
    fn apply(&self, data: &Path) -> Result<()> {
        let file = data.join(&self.file);
        Ok(match &self.contents {
            Some(contents) => fs::write(file, contents),
            None => fs::remove_file(file),
        }?)
    }

    fn name(&self) -> String {
        format!("{} {}", self.file.display(), self.description)
    }
}

fn damages_of(file: &Path, intact: &Path, earlier: &Path) -> Result<Vec<Damage>> {
    let bytes = fs::read(intact.join(file))?;
    let damage = |description: String, contents| Damage {
        file: file.to_owned(),
        description,
        contents,
    };
    let mut damages = vec![damage("deleted".to_owned(), None)];
    let mut offsets = vec![0, bytes.len() / 2, bytes.len().saturating_sub(1)];
    if file.extension().is_some_and(|end| end == "log") {
        offsets.extend(last_records(&bytes));
    }
    for at in offsets.into_iter().filter(|at| *at < bytes.len()) {
        damages.push(damage(format!("truncated at {at}"), Some(bytes[..at].to_vec())));
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        damages.push(damage(format!("flipped at {at}"), Some(flipped)));
    }
    if let Ok(earlier) = fs::read(earlier.join(file))
        && earlier != bytes
    {
        damages.push(damage("replaced by an earlier copy".to_owned(), Some(earlier)));
    }
    Ok(damages)
}

fn intact_copy(cluster: &Cluster, position: usize) -> PathBuf {
    cluster.dir.path().join(format!("intact-{position}"))
}

/// Writes the keys, stops all controllers and copies their directories. Returns the ways to damage the last one's.
async fn prepare(cluster: &mut Cluster) -> Result<Vec<Damage>> {
    let last = cluster.nodes.len() - 1;
    let earlier = cluster.dir.path().join("earlier");
    put_keys(cluster, last, 0..KEYS / 2).await?;
    cluster.stop(last).await?;
    copy_directory(&cluster.nodes[last].data, &earlier)?;
    cluster.start_node(last)?;
    cluster.wait_ready(last + 1).await?;
    put_keys(cluster, last, KEYS / 2..KEYS).await?;
    for position in (0..=last).rev() {
        cluster.stop(position).await?;
        copy_directory(&cluster.nodes[position].data, &intact_copy(cluster, position))?;
    }
    let intact = intact_copy(cluster, last);
    let mut damages = Vec::new();
    for file in files_in(&intact)? {
        damages.extend(damages_of(file.strip_prefix(&intact)?, &intact, &earlier)?);
    }
    Ok(damages)
}

/// Starts the only controller. Returns the number of keys that it serves, or `None` if it exits or fails its status.
async fn served_keys(cluster: &mut Cluster) -> Result<Option<usize>> {
    let before = cluster.log(0)?.len();
    cluster.start_node(0)?;
    let found = until("the controller serves or says why not", TIMEOUT, || async {
        let log = cluster.log_since(0, before)?;
        if log.contains("ERROR") || log.contains("error:") {
            return Ok(Some(None));
        }
        let read = tokio::time::timeout(Duration::from_secs(1), count_keys(cluster, 0));
        Ok(Some(Some(read.await??)))
    })
    .await?;
    cluster.kill(0)?;
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_damage_to_one_file_loses_a_write_silently() -> Result<()> {
    let mut cluster = Cluster::start_single(&[], 1).await?;
    let data = cluster.nodes[0].data.clone();
    for damage in prepare(&mut cluster).await? {
        replace_directory(&data, &intact_copy(&cluster, 0))?;
        damage.apply(&data)?;
        let found = served_keys(&mut cluster).await.context(damage.name())?;
        assert!(
            found.is_none_or(|found| found == KEYS),
            "{}: {found:?} of {KEYS} keys",
            damage.name()
        );
    }
    Ok(())
}

/// Starts all three controllers with every `step`th damage to the third. No wait for a missing voter ends by itself.
async fn assert_heals(step: usize) -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.cold_start_wait_ms=600000"], Vec::new(), 1).await?;
    for damage in prepare(&mut cluster).await?.into_iter().step_by(step) {
        println!("{}", damage.name());
        for position in 0..3 {
            replace_directory(&cluster.nodes[position].data, &intact_copy(&cluster, position))?;
        }
        damage.apply(&cluster.nodes[2].data)?;
        for position in 0..3 {
            cluster.start_node(position)?;
        }
        assert_has_keys(&cluster, 2, KEYS).await.context(damage.name())?;
        wait_healthy(&cluster).await.context(damage.name())?;
        cluster.assert_replicas_equal().await.context(damage.name())?;
        for position in 0..3 {
            cluster.kill(position)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_heals_a_sample_of_damages() -> Result<()> {
    assert_heals(15).await
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_heals_every_damage() -> Result<()> {
    assert_heals(1).await
}
