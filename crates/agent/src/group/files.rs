//! The files that the agent keeps for a member of a group. All functions block.
//!
//! ```text
//! group/topology.json  the topology
//! group/files/NAME     the rendered templates
//! group/started        digest of the files with `restart`, as the process found them at its start
//! group/reconfigured   digest of the other files, as of the start or the last successful `reconfigure`
//! group/role           digest of the last `promote` or `follow` that succeeded
//! ```
//!
//! The digests let a restarted agent resume. They describe a running process, which does not survive a power
//! failure, so nothing here is synced to disk. A sandbox has copies, for an agent that takes over on another machine.

use std::fs;
use std::io;
use std::path::Path;

use holdfast_file::WriteOptions;
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::GroupInput;
use super::topology::Topology;
pub use crate::digests::{DIGESTS, RECONFIGURED, ROLE, STARTED, read_digest, write_digest};
use crate::store::{FILES, TOPOLOGY};
use crate::variables::Environment;
use crate::{secrets, volume};

/// The state of the rendered files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RenderedFiles {
    /// Digest of the files whose change requires a restart.
    pub restart: u64,
    /// Digest of the other files, and of the secrets that are reloaded.
    pub reload: u64,
    /// Why a template failed. Its file keeps the previous content.
    pub error: Option<String>,
}

#[derive(Serialize)]
struct TemplateContext<'a> {
    #[serde(flatten)]
    topology: &'a Topology,
    env: &'a Environment,
}

/// Writes the files for a new start.
pub fn create(dir: &Path, input: &GroupInput) -> io::Result<RenderedFiles> {
    volume::erase(&dir.join(FILES))?;
    // It may belong to the user of an earlier start.
    let _ = fs::remove_file(dir.join(TOPOLOGY));
    let rendered = update(dir, input)?;
    write_digest(dir, STARTED, rendered.restart)?;
    write_digest(dir, RECONFIGURED, rendered.reload)?;
    Ok(rendered)
}

/// Atomically replaces each file whose content has changed.
pub fn update(dir: &Path, input: &GroupInput) -> io::Result<RenderedFiles> {
    fs::create_dir_all(dir.join(FILES))?;
    let unsynced = WriteOptions {
        skip_sync: true,
        ..WriteOptions::default()
    };
    let replace = |path: &Path, content: &[u8]| {
        if fs::read(path).is_ok_and(|old| old == content) {
            return Ok(());
        }
        match &input.owner {
            Some(user) => secrets::write_private(path, content, user),
            None => holdfast_file::replace(path, content, unsynced),
        }
    };
    replace(&dir.join(TOPOLOGY), &serde_json::to_vec(&input.topology)?)?;
    let mut rendered = RenderedFiles {
        reload: input.secrets.values.reload_digest(),
        ..RenderedFiles::default()
    };
    for (name, file) in &input.assignment.files {
        if matches!(name.as_str(), "" | "." | "..") || name.contains(['/', '\0']) {
            rendered
                .error
                .get_or_insert(format!("invalid file name {name:?}"));
            continue;
        }
        let path = dir.join(FILES).join(name);
        let content = match render(name, &file.template, input) {
            Ok(content) => replace(&path, &content).map(|()| content)?,
            Err(error) => {
                rendered
                    .error
                    .get_or_insert(format!("cannot render file {name:?}: {error}"));
                fs::read(&path).unwrap_or_default()
            }
        };
        let digest = if file.restart {
            &mut rendered.restart
        } else {
            &mut rendered.reload
        };
        *digest ^= xxh3_64_with_seed(&content, xxh3_64(name.as_bytes()));
    }
    Ok(rendered)
}

fn render(name: &str, template: &str, input: &GroupInput) -> Result<Vec<u8>, String> {
    let context = TemplateContext {
        topology: &input.topology,
        env: &input.environment,
    };
    jinja::render(name, template, &context).map_err(|error| holdfast_client::chain(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::topology::tests::topology;
    use proto::v1::{FileTemplate, GroupAssignment};

    fn input(name: &str, template: &str, primary: u64) -> GroupInput {
        let file = FileTemplate {
            template: template.into(),
            restart: false,
        };
        GroupInput {
            assignment: GroupAssignment {
                files: [(name.to_owned(), file)].into(),
                ..GroupAssignment::default()
            },
            topology: topology(primary),
            environment: [("PASSWORD".to_owned(), "<&>".to_owned())].into(),
            secrets: secrets::HeldSecrets::default(),
            awaits_secrets: false,
            owner: None,
        }
    }

    #[test]
    fn failing_template_keeps_the_previous_content() {
        let dir = tempfile::tempdir().unwrap();
        let template = "{{ primary.host }} {{ env.PASSWORD }} {{ components.proxy[0].peers[0].ports.sql }}\n";
        let before = create(dir.path(), &input("a.xml", template, 1)).unwrap();
        let after = update(dir.path(), &input("a.xml", template, 0)).unwrap();
        assert_eq!((before.error, before.reload), (None, after.reload));
        assert!(after.error.unwrap().contains("a.xml"));
        let content = fs::read_to_string(dir.path().join("files/a.xml")).unwrap();
        assert_eq!(content, "a <&> 5008\n");
    }

    #[test]
    fn bad_names_and_templates_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let endless = "{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}";
        let chain = format!("{{{{ 1{} }}}}", "+1".repeat(100_000));
        for (name, template, reason) in [
            ("../started", "", "invalid file name"),
            ("a", "{{ missing }}", "undefined"),
            ("a", "{% if", "syntax"),
            ("a", endless, "fuel"),
            ("a", &chain, "operators"),
            ("a", "{{ 'x' * 5000000 }}", "exceeds"),
        ] {
            let error = update(dir.path(), &input(name, template, 1))
                .unwrap()
                .error
                .unwrap();
            assert!(error.contains(reason), "{error}");
        }
        assert!(!dir.path().join(STARTED).exists() && !dir.path().join("files/a").exists());
    }
}
