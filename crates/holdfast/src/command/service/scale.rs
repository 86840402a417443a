//! `holdfast service scale`: overrides the instance count, or applies a version with a resized component.

use super::super::Session;
use super::Target;
use super::change::{self, Action, Done, Instances};
use super::display::component_size;
use super::show::find;
use crate::command::force::Force;
use crate::failure::{Failure, Result};
use crate::progress::service::Goal;
use holdfast_client::v1;

#[derive(clap::Args, Debug)]
#[command(after_help = "\
Examples:
  holdfast service scale web 5 --wait
  holdfast service scale web auto                    remove the override
  holdfast service scale cache 5 --component redis   five instances in each shard
  holdfast service scale cache --shards 4 --wait

For a service with components, this applies a new version instead of an override. Change the service file too, or
applying it again reverts the size.")]
pub struct Scale {
    #[command(flatten)]
    target: Target,
    /// Number of instances (per shard in a component), or `auto` to follow the specification again
    #[arg(required_unless_present = "shards")]
    instances: Option<Instances>,
    /// The component to resize [default: the only one]
    #[arg(long, value_name = "NAME")]
    component: Option<String>,
    /// Number of shards of the component
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    #[command(flatten)]
    force: Force,
}

/// Runs the command.
pub async fn run(session: Session, args: Scale) -> Result {
    let session = &session;
    let Target { service, wait } = &args.target;
    let view = find(session, service).await?;
    let mut spec = view.spec.unwrap_or_default();
    if spec.components.is_empty() {
        return match (args.instances, &args.component, args.shards) {
            (Some(instances), None, None) => {
                change::run(session, service, Action::Scale(instances), *wait, &args.force).await
            }
            _ => Err(Failure::usage(format!("service {service} has no components"))
                .with_hint("give only a number of instances")),
        };
    }
    let resized = resize(&mut spec, &args)?;
    let request = v1::ApplyServiceRequest {
        namespace: view.namespace,
        name: view.name,
        spec: Some(spec),
        version: view.service.map_or(0, |service| service.version),
        ..Default::default()
    };
    let response = args.force.call(session, async |cluster| {
        cluster.apply_service(request.clone()).await
    });
    let version = response.await?.version;
    let text = match wait.end(session, service, Goal { revision: 0, version }).await? {
        Some(end) => format!("service {service} {end}"),
        None => format!("service {service} is scaling {resized} in version {version}"),
    };
    let done = Done {
        namespace: &service.namespace,
        name: &service.name,
        done: "scaled",
        version: Some(version),
        revision: None,
    };
    session.output.done(&done, text)
}

/// Changes the size of the selected component, and describes the result.
fn resize(spec: &mut v1::Spec, args: &Scale) -> Result<String> {
    let names: Vec<&str> = spec
        .components
        .iter()
        .map(|component| component.name.as_str())
        .collect();
    let index = match &args.component {
        Some(wanted) => names.iter().position(|name| name == wanted),
        None => (names.len() == 1).then_some(0),
    };
    let index =
        index.ok_or_else(|| Failure::usage(format!("--component must be one of: {}", names.join(", "))))?;
    let component = &mut spec.components[index];
    component.shards = args.shards.unwrap_or(component.shards);
    let scaling = component
        .spec
        .get_or_insert_default()
        .scaling
        .get_or_insert_default();
    match args.instances {
        None => {}
        Some(Instances(Some(number @ 1..))) => (scaling.min, scaling.max) = (number, number),
        Some(Instances(_)) => {
            return Err(
                Failure::usage("a component has a fixed number of instances, at least 1").with_hint(format!(
                    "to stop all instances: holdfast service pause {}",
                    args.target.service
                )),
            );
        }
    }
    // The size alone does not mention a single shard.
    let shard = if args.shards == Some(1) { "1 shard of " } else { "" };
    Ok(format!(
        "{} to {shard}{}",
        component.name,
        component_size(component)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, FromArgMatches};

    #[test]
    fn resizes_only_the_selected_component() {
        let file = "{name: a, components: {db: {command: x, instances: 3, shards: 2}, proxy: {command: y}}}";
        let before = spec::with_defaults(&spec::parse(file, spec::Syntax::Yaml).expect("valid").spec);
        for (line, expected) in [
            ("a 5 --component db", "db to 2 shards of 5 instances"),
            ("a --shards 4 --component db", "db to 4 shards of 3 instances"),
            ("a --shards 1 --component db", "db to 1 shard of 3 instances"),
            ("a 5", "--component must be one of: db, proxy"),
            (
                "a 0 --component db",
                "a component has a fixed number of instances, at least 1",
            ),
        ] {
            let command = Scale::augment_args(clap::Command::new("scale").no_binary_name(true));
            let args = Scale::from_arg_matches(&command.get_matches_from(line.split(' '))).expect(line);
            let mut spec = before.clone();
            assert_eq!(
                resize(&mut spec, &args).unwrap_or_else(|failure| failure.to_string()),
                expected
            );
            assert_eq!(spec.components[1], before.components[1]);
        }
    }
}
