//! `holdfast recipe test`: takes a recipe through one step after another while a client writes, and stops at the first rule
//! that it breaks.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_client::{ServiceName, v1};
use serde::Serialize;
use spec::recipe::Recipe;
use tokio::signal::unix::{SignalKind, signal};

use super::cluster::{self, Cluster};
use super::combination::{Fields, SPARE_HOSTS};
use super::rules::Step;
use super::service_file::ServiceFile;
use super::steps::{Outcome, Run};
use super::writer::Writer;
use crate::failure::{Failure, Result};
use crate::output::{Output, Severity, Text, cell, time};

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast recipe test postgres
  holdfast recipe test postgres --set 'bin=\"/opt/postgresql-18/bin\"' --set 'user=\"\"'
  holdfast recipe test ./my-recipe --keep
  holdfast recipe test redis --sequences 50

It starts a controller and agents on this machine, on loopback addresses, and needs the database's programs. Unless you
are root, clear the recipe's `user`. Power loss kills processes, but keeps what they have written without syncing.
With --kubeconfig, this machine must reach the Pods' addresses, and a member fails by being frozen.
Exit status: 0 the recipe has kept every rule; 1 it has not.")]
pub struct Args {
    /// A built-in recipe, or a directory such as ./my-recipe
    pub recipe: String,
    /// A line of TOML for the recipe's component; may be repeated
    #[arg(long = "set", value_name = "KEY = VALUE")]
    settings: Vec<String>,
    /// Run the instances as Pods in the namespace of this kubeconfig's context; --set must give a `kubernetes.image`
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Instead of the fixed steps, run this many random sequences of combined edits, commands and faults
    #[arg(long, value_name = "COUNT", conflicts_with = "kubeconfig", value_parser = clap::value_parser!(u32).range(1..))]
    sequences: Option<u32>,
    /// Seed of the first sequence; each further one has the next number
    #[arg(long, default_value_t = 0, requires = "sequences")]
    seed: u32,
    /// Time limit for each step
    #[arg(long, default_value = "3m", value_parser = crate::args::duration)]
    step_timeout: Duration,
    /// Keep the data and logs even if all steps pass
    #[arg(long)]
    keep: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    recipe: &'a str,
    steps: &'a [Outcome],
}

fn local_failure(error: io::Error) -> Failure {
    Failure::failed(format!("cannot set up the test: {error}"))
}

/// Runs the command.
pub async fn run(recipe: Recipe, args: Args, output: &Output) -> Result {
    let directory = cluster::create_directory().map_err(local_failure)?;
    let outcomes = run_in(&directory, &recipe, &args).await;
    let has_failed = outcomes
        .iter()
        .flatten()
        .any(|outcome| outcome.result == "failed");
    if args.keep || has_failed {
        eprintln!("the data and logs are in {}", directory.display());
    } else if let Err(error) = std::fs::remove_dir_all(&directory) {
        eprintln!("warning: cannot remove {}: {error}", directory.display());
    }
    let outcomes = outcomes?;
    output.show(
        &Report {
            recipe: &recipe.name,
            steps: &outcomes,
        },
        |output| table(output, &outcomes),
    )?;
    match outcomes.last().filter(|_| has_failed) {
        Some(Outcome {
            step: step @ Step::Sequence(_),
            error,
            actions,
            ..
        }) => Err(Failure::failed(format!(
            "{} has failed: {error}; it did:\n  {}",
            step.name(),
            actions.join("\n  ")
        ))),
        Some(Outcome {
            hooks, rule, error, ..
        }) => Err(Failure::failed(format!(
            "the rule of {hooks} that {rule} is broken: {error}"
        ))),
        None => Ok(()),
    }
}

async fn run_in(directory: &Path, recipe: &Recipe, args: &Args) -> Result<Vec<Outcome>> {
    let test = recipe.manifest.test.as_ref();
    let test = test.ok_or_else(|| Failure::usage(format!("recipe {} has no [test] table", recipe.name)))?;
    let files = directory.join("recipe");
    std::fs::create_dir(&files)
        .and_then(|()| recipe.write_to(&files))
        .map_err(local_failure)?;
    let file = ServiceFile::new(recipe, &args.settings, directory).map_err(Failure::usage)?;
    let spec = file.write(&[]).map_err(Failure::usage)?;
    // A failover costs one member only. Two shards' primaries on one host could be a majority.
    let size = |component: &v1::Component| {
        Some(component.spec.as_ref()?.scaling.as_ref()?.min * component.shards.max(1))
    };
    let mut hosts = spec.components.iter().filter_map(size).max().unwrap_or(1).max(3) as usize;
    let seeds = u64::from(args.seed)..u64::from(args.seed) + u64::from(args.sequences.unwrap_or(0));
    if !seeds.is_empty() {
        hosts += SPARE_HOSTS;
    }
    let kubeconfig = args.kubeconfig.as_ref().map(|path| path.canonicalize());
    let kubeconfig = kubeconfig.transpose().map_err(local_failure)?;
    if kubeconfig.is_some() {
        if spec::parts(&spec).any(|(_, part)| {
            part.launch
                .as_ref()
                .is_some_and(|launch| launch.kubernetes.is_none())
        }) {
            return Err(
                Failure::usage("Pods need an image").with_hint("add --set 'kubernetes.image=\"IMAGE\"'")
            );
        }
        hosts = 1;
    }
    let password = cluster::random_text(16).map_err(local_failure)?;
    let mut terminated = signal(SignalKind::terminate()).map_err(local_failure)?;
    let mut cluster = Cluster::start(directory, hosts, kubeconfig).map_err(local_failure)?;
    let main = spec
        .components
        .iter()
        .find(|component| component.name == file.component);
    let main = main.expect("the file has the main component");
    let mut writer = Writer::new(cluster.client.clone(), files.join(&test.client), main, &password);
    writer.uses_all_shards = !seeds.is_empty();
    let service = ServiceName::new("default", "test");
    let mut run = Run {
        cluster: &mut cluster,
        writer: &writer,
        file: &file,
        test,
        spec: main.spec.clone().unwrap_or_default(),
        service: service.clone(),
        backup: None,
        awaited: String::new(),
        actions: Vec::new(),
        first_fields: Fields::of(main),
        fields: Fields::of(main),
    };
    let outcomes = tokio::select! {
        outcomes = run.all(hosts, &password, args.step_timeout, seeds) => outcomes,
        () = writer.run(&service) => unreachable!("the writer never returns"),
        _ = tokio::signal::ctrl_c() => Err(Failure::failed("interrupted")),
        _ = terminated.recv() => Err(Failure::failed("terminated")),
    };
    cluster.stop().await;
    outcomes
}

fn table(output: &Output, outcomes: &[Outcome]) -> String {
    let row = |outcome: &Outcome| {
        let severity = if outcome.result == "failed" {
            Severity::Bad
        } else {
            Severity::Plain
        };
        vec![
            cell(outcome.step.name()),
            Text::styled(outcome.result, severity),
            cell(time(outcome.duration_ms)),
            cell(outcome.hooks),
            cell(outcome.rule),
        ]
    };
    output.table(
        &["STEP", "RESULT", "TIME", "HOOKS", "RULE"],
        outcomes.iter().map(row).collect(),
    )
}
