//! Command-line options of a chaos run.

use std::time::Duration;

use clap::Args;

use crate::common::CommonOptions;

/// Options of one chaos run.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Workloads to run: names from `jepsen list`, or all.
    #[arg(long, value_delimiter = ',', default_value = "all")]
    pub workload: Vec<String>,
    /// Faults to inject: names from `jepsen list`, mixed (all of them), or none.
    #[arg(long, value_delimiter = ',', default_value = "mixed")]
    pub nemesis: Vec<String>,
    /// How long to run clients and inject faults: 90s, 5m, 1h.
    #[arg(long, default_value = "60s", value_parser = duration)]
    pub time: Duration,
    /// Number of partitions, excluding the meta partition.
    #[arg(long, default_value_t = 8)]
    pub partitions: u32,
    /// Clients per workload.
    #[arg(long, default_value_t = 4)]
    pub clients: u64,
    /// Minimum average of successful operations per second. A slower run is repeated.
    #[arg(long, default_value_t = 100.0)]
    pub rate: f64,
    /// Shortest and longest time between two faults, in milliseconds.
    #[arg(long, num_args = 2, value_names = ["LOW", "HIGH"], default_values_t = [1000, 5000])]
    pub gap: Vec<u64>,
    /// Use mutual TLS, require authorization with least-privilege identities, and encrypt snapshots.
    #[arg(long)]
    pub secure: bool,
    /// Options shared by all kinds of run.
    #[command(flatten)]
    pub ground: CommonOptions,
}

impl Options {
    /// The command that reproduces the run with this seed.
    pub fn reproduce_command(&self, seed: u64) -> String {
        format!("jepsen/run {}", self.to_args(self.time, seed).join(" "))
    }

    /// Renders these options as command-line arguments, with the given duration and seed.
    pub fn to_args(&self, time: Duration, seed: u64) -> Vec<String> {
        let mut args = self.ground.to_args(seed);
        let mut push_flag = |name: &str, value: String| {
            args.push(format!("--{name}"));
            args.push(value);
        };
        push_flag("workload", self.workload.join(","));
        push_flag("nemesis", self.nemesis.join(","));
        push_flag("time", format!("{}s", time.as_secs()));
        push_flag("partitions", self.partitions.to_string());
        push_flag("clients", self.clients.to_string());
        push_flag("rate", self.rate.to_string());
        push_flag("gap", self.gap[0].to_string());
        args.push(self.gap[1].to_string());
        args.extend(self.secure.then(|| "--secure".to_owned()));
        args
    }

    /// The selected workloads, without duplicates.
    pub fn workloads(&self) -> Result<Vec<String>, String> {
        let names = select_names(&self.workload, "all", workload::NAMES, "workload")?;
        // Workloads that change membership run only if named. The `members` nemesis does the same, and is
        // coordinated with the other faults.
        let requested = |name: &String| self.workload.contains(name);
        let disturbs =
            |name: &String| workload::named(name).is_some_and(|workload| workload.reconfigures_cluster());
        Ok(names
            .into_iter()
            .filter(|name| {
                requested(name) || !(disturbs(name) || workload::ON_REQUEST.contains(&name.as_str()))
            })
            .collect())
    }

    /// The selected nemeses among `known`, without duplicates.
    pub fn nemeses(&self, known: &[&str]) -> Result<Vec<String>, String> {
        if self.nemesis == ["none"] {
            return Ok(Vec::new());
        }
        let requested: Vec<String> = self
            .nemesis
            .iter()
            .map(|name| name.replace("mixed", "all"))
            .collect();
        select_names(&requested, "all", known, "nemesis")
    }
}

fn select_names(requested: &[String], all: &str, known: &[&str], kind: &str) -> Result<Vec<String>, String> {
    let mut names: Vec<String> = Vec::new();
    for name in requested {
        if known.contains(&name.as_str()) {
            names.push(name.clone());
        } else if name == all {
            names.extend(known.iter().map(|name| (*name).to_owned()));
        } else {
            return Err(format!(
                "unknown {kind} {name:?}; expected one of {}, or {all}",
                known.join(", ")
            ));
        }
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Parses a duration such as `90s`, `5m` or `1h`. A bare number means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}; examples: 90s, 5m, 1h");
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().map_err(|_| invalid())?;
    let factor = match &text[digits.len()..] {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return Err(invalid()),
    };
    Ok(Duration::from_secs(number * factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, seconds) in [("90", 90), ("90s", 90), ("5m", 300), ("2h", 7200)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for invalid in ["", "s", "5d", "-1s", "1m30s"] {
            assert!(duration(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn selection_deduplicates_and_rejects_unknown_names() {
        let known = ["a", "b"];
        let choose = |requested: &[&str]| {
            let requested: Vec<String> = requested.iter().map(|name| (*name).to_owned()).collect();
            select_names(&requested, "all", &known, "thing")
        };
        assert_eq!(choose(&["b", "a", "b"]), Ok(vec!["a".into(), "b".into()]));
        assert_eq!(choose(&["all"]), Ok(vec!["a".into(), "b".into()]));
        assert!(choose(&["c"]).unwrap_err().contains("a, b"));
    }
}
