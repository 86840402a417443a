//! The registry of fuzz targets. Each accepts arbitrary bytes and checks its properties with assertions.

mod checkpoints;
mod commands;
mod config;
mod entries;
mod etcd_snapshots;
mod fixture;
mod frames;
mod identity;
mod jobs;
mod messages;
mod queries;
mod ranges;
mod service_files;
mod snapshots;
mod write_ahead_files;

/// A fuzz target.
pub struct Target {
    /// The name used on the command line and for the target's directories.
    pub name: &'static str,
    /// Runs one input.
    pub run: fn(&[u8]),
    /// Builds the initial inputs, which cover each kind of message that the target handles.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    Target {
        name: "checkpoints",
        run: checkpoints::run,
        seeds: checkpoints::seeds,
    },
    Target {
        name: "commands",
        run: commands::run,
        seeds: commands::seeds,
    },
    Target {
        name: "config",
        run: config::run,
        seeds: config::seeds,
    },
    Target {
        name: "entries",
        run: entries::run,
        seeds: entries::seeds,
    },
    Target {
        name: "etcd_snapshots",
        run: etcd_snapshots::run,
        seeds: etcd_snapshots::seeds,
    },
    Target {
        name: "frames",
        run: frames::run,
        seeds: frames::seeds,
    },
    Target {
        name: "identity",
        run: identity::run,
        seeds: identity::seeds,
    },
    Target {
        name: "jobs",
        run: jobs::run,
        seeds: jobs::seeds,
    },
    Target {
        name: "messages",
        run: messages::run,
        seeds: messages::seeds,
    },
    Target {
        name: "queries",
        run: queries::run,
        seeds: queries::seeds,
    },
    Target {
        name: "ranges",
        run: ranges::run,
        seeds: ranges::seeds,
    },
    Target {
        name: "service_files",
        run: service_files::run,
        seeds: service_files::seeds,
    },
    Target {
        name: "snapshots",
        run: snapshots::run,
        seeds: snapshots::seeds,
    },
    Target {
        name: "write_ahead_files",
        run: write_ahead_files::run,
        seeds: write_ahead_files::seeds,
    },
];

/// Looks up a target by name.
pub fn named(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
