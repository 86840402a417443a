//! `holdfast service apply`: shows the changes, applies them, and optionally waits for the change.

use super::super::Session;
use super::change::Wait;
use super::warnings;
use crate::command::force::Force;
use crate::command::host::sites_of;
use crate::command::secret::random_value;
use crate::failure::{Failure, Result, guard_hint};
use crate::output::{Output, Severity, Text, cell, count};
use crate::progress::service::Goal;
use holdfast_client::{Client, ErrorKind, ServiceName, metadata, v1};
use serde::Serialize;
use serde_json::Value;
use spec::Change;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Maximum number of characters of a value in the table of changes. Scripts and templates are longer.
const VALUE_CHARS: usize = 120;
/// Number of characters shown before the first difference between two long values.
const CONTEXT_CHARS: usize = 20;
const FORCE_HELP: &str = "Accept the risks to data that a refusal has named with this token; without one, those that apply \
                          now, an anti-affinity that the hosts cannot satisfy, and a listen address that another namespace has had";

#[derive(clap::Args, Debug)]
#[command(mut_arg("force", |force| force.help(FORCE_HELP)))]
pub struct Apply {
    /// Service file in TOML, YAML or JSON, or - for standard input; YAML may define several services
    file: PathBuf,
    /// Namespace of a service whose file names none [default: default]
    #[arg(short, long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Show the changes without applying them
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Fail if the service already exists
    #[arg(long, conflicts_with = "if_version")]
    create: bool,
    /// Fail unless this is the current desired version
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    #[command(flatten)]
    force: Force,
    /// Apply although a Kubernetes resource manages the service, which then no longer does
    #[arg(long)]
    take_over: bool,
    #[command(flatten)]
    wait: Wait,
}

/// The effect of applying a file.
#[derive(Debug, Serialize)]
struct Plan {
    namespace: String,
    name: String,
    /// Whether the service is new.
    created: bool,
    changes: Vec<Change>,
    /// Whether the stored specification stays exactly as it is. A file may express the same in another way.
    #[serde(skip)]
    is_identical: bool,
    /// For each component that has to do several things, their order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    order: Vec<String>,
    /// Whether running instances are replaced.
    replaces: bool,
    #[serde(skip)]
    strategy: &'static str,
    dry_run: bool,
    /// The resulting desired version. In a dry run, the version that would be created.
    version: u64,
    /// The instance count from `service scale`, which takes precedence over the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    scale_override: Option<u32>,
}

impl Plan {
    fn new(service: &ServiceName, response: v1::ApplyServiceResponse) -> Plan {
        let after = response.spec.unwrap_or_default();
        let before = response.before.clone().unwrap_or_else(|| defaults_for(&after));
        let changes = spec::changes(&before, &after);
        Plan {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            created: response.before.is_none(),
            changes,
            is_identical: before == after,
            order: response.order,
            replaces: response.replaces,
            strategy: strategy(&after),
            dry_run: true,
            version: response.version,
            scale_override: None,
        }
    }

    fn is_empty(&self) -> bool {
        !self.created && self.changes.is_empty()
    }

    fn service(&self) -> ServiceName {
        ServiceName::new(&self.namespace, &self.name)
    }

    /// Renders the changes, and the override that keeps the file's instance count from applying.
    fn table(&self, output: &Output) -> String {
        let changes = self.changes_table(output);
        let Some(instances) = self.scale_override else {
            return changes;
        };
        format!(
            "{changes}\n\nan override of {} is in force; to follow the file: holdfast service scale {} auto",
            count(instances as usize, "instance"),
            self.service()
        )
    }

    /// Renders a summary line and the changed fields.
    fn changes_table(&self, output: &Output) -> String {
        let service = self.service();
        if self.is_empty() && !self.is_identical {
            return format!(
                "service {service} changes in no field, and is stored again as version {}",
                self.version
            );
        }
        if self.is_empty() {
            return format!("service {service} is unchanged at version {}", self.version);
        }
        let fields = count(self.changes.len(), "field");
        let head = match (self.created, self.replaces) {
            (true, _) => format!("service {service} is new"),
            (false, false) => format!("service {service} changes in {fields}; running instances are kept"),
            (false, true) => format!("service {service} changes in {fields}; {}", self.strategy),
        };
        let shown = if self.created {
            &without_recipe_scripts(&self.changes)
        } else {
            &self.changes
        };
        let order = self.order.iter().map(|order| format!("\norder in {order}"));
        let head = head + &order.collect::<String>();
        format!("{head}\n\n{}", table(output, shown, self.created))
    }
}

/// Leaves out the scripts of the components that a recipe has produced, which would bury the fields that the user chose.
fn without_recipe_scripts(fields: &[Change]) -> Vec<Change> {
    let components: Vec<&str> = fields
        .iter()
        .filter_map(|change| change.field.strip_suffix("origin.recipe"))
        .collect();
    let is_script = |change: &Change| {
        let mut keys = components
            .iter()
            .filter_map(|path| change.field.strip_prefix(path));
        keys.any(|key| {
            key.starts_with("files.")
                || key.starts_with("hooks.")
                || ["command", "roles.probe"].contains(&key)
        })
    };
    fields
        .iter()
        .filter(|change| !is_script(change))
        .cloned()
        .collect()
}

/// The specification with which a new service's is compared: its components, with nothing but defaults.
fn defaults_for(spec: &v1::Spec) -> v1::Spec {
    let components = spec.components.iter().map(|component| v1::Component {
        name: component.name.clone(),
        ..Default::default()
    });
    spec::with_defaults(&v1::Spec {
        components: components.collect(),
        ..Default::default()
    })
}

/// Describes how instances are replaced.
fn strategy(spec: &v1::Spec) -> &'static str {
    let update = spec.update.unwrap_or_default();
    match update.mode() {
        _ if spec.task.is_some() => "its next runs use the new version",
        _ if !spec.components.is_empty() => "the affected components are updated in order",
        _ if spec.plan.iter().any(|plan| !plan.waves.is_empty()) => "its instances are replaced in waves",
        _ if update.canary.is_some() => "its instances are replaced by a rolling update, after a canary",
        v1::Mode::Rolling => "its instances are replaced by a rolling update",
        v1::Mode::BlueGreen => "its instances are replaced by a blue-green update",
    }
}

/// Shortens a long value to the part in which it starts to differ from `other`.
fn excerpt(text: &str, other: &str) -> String {
    let length = text.chars().count();
    if length <= VALUE_CHARS {
        return text.to_owned();
    }
    let common = text
        .chars()
        .zip(other.chars())
        .take_while(|(a, b)| a == b)
        .count();
    let start = common.saturating_sub(CONTEXT_CHARS);
    let part: String = text.chars().skip(start).take(VALUE_CHARS / 2).collect();
    let dots = |is_cut| if is_cut { "..." } else { "" };
    format!(
        "{}{part}{}",
        dots(start > 0),
        dots(start + VALUE_CHARS / 2 < length)
    )
}

/// Renders changed fields with their old and new values.
pub fn table(output: &Output, changes: &[Change], is_new: bool) -> String {
    let text = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        value => value.to_string(),
    };
    let rows = changes.iter().map(|change| {
        let old = text(&change.before);
        let new = text(&change.after);
        let after = Text::styled(
            excerpt(&new, &old),
            if is_new { Severity::Plain } else { Severity::Good },
        );
        if is_new {
            vec![cell(&change.field), after]
        } else {
            vec![cell(&change.field), cell(excerpt(&old, &new)), after]
        }
    });
    let header: &[&str] = if is_new {
        &["FIELD", "VALUE"]
    } else {
        &["FIELD", "BEFORE", "AFTER"]
    };
    output.table(header, rows.collect())
}

fn move_to(namespace: &str, definitions: &mut [spec::Definition]) -> Result {
    for definition in definitions {
        if definition.has_namespace && definition.namespace != namespace {
            return Err(Failure::usage(format!(
                "the file puts {} in namespace {}, which contradicts --namespace {namespace}",
                definition.name, definition.namespace
            )));
        }
        definition.namespace = namespace.to_owned();
    }
    Ok(())
}

/// Plans every service in the file with a dry run, then applies them all, and then waits for each.
pub async fn run(mut session: Session, args: Apply) -> Result {
    if args.force.is_unconditional() {
        session.cluster = session.cluster.accepting(metadata::FORCE_ADDRESSES);
    }
    let session = &session;
    let mut file = spec::load(&args.file)?;
    if let Some(namespace) = &args.namespace {
        move_to(namespace, &mut file.definitions)?;
    }
    if args.if_version.is_some() && file.definitions.len() > 1 {
        return Err(Failure::usage("--if-version needs a file with only one service"));
    }
    if !args.force.is_unconditional() {
        check_placement(session, &file).await?;
    }
    warn_of_unknown_sites(session, &file).await;
    // A service's update may run a task of the same file, and must find its new version.
    file.definitions
        .sort_by_key(|definition| definition.spec.task.is_none());
    let mut plans = Vec::new();
    for mut definition in file.definitions {
        generate_secrets(session, &mut definition, args.dry_run).await?;
        let request = v1::ApplyServiceRequest {
            namespace: definition.namespace,
            name: definition.name,
            spec: Some(definition.spec),
            version: args.if_version.unwrap_or(0),
            create_only: args.create,
            dry_run: true,
            take_over: args.take_over,
            ..Default::default()
        };
        let (plan, cluster) = dry_run(session, &request, &args.force).await?;
        plans.push((plan, request, cluster));
    }
    let has_several = plans.len() > 1;
    for (index, (plan, ..)) in plans.iter().enumerate() {
        let table = |output: &Output| format!("{}{}", if index > 0 { "\n" } else { "" }, plan.table(output));
        if args.dry_run {
            session.output.show(plan, table)?
        } else {
            session.output.table_only(table)?
        }
    }
    if args.dry_run {
        return Ok(());
    }
    // Apply even an empty plan: another client may have changed the service since the dry run.
    for (plan, request, cluster) in &mut plans {
        plan.dry_run = false;
        request.dry_run = false;
        let response = session.call(cluster.apply_service(request.clone())).await;
        plan.version = response
            .map_err(|error| apply_failure(error, &plan.service()))?
            .version;
    }
    for (plan, ..) in &plans {
        finish(session, plan, args.wait, has_several).await?;
    }
    Ok(())
}

/// Creates the missing secrets of `generate_secrets`. A dry run instead plans the service without them.
async fn generate_secrets(session: &Session, definition: &mut spec::Definition, is_dry_run: bool) -> Result {
    if definition.generate_secrets.is_empty() {
        return Ok(());
    }
    let namespace = &definition.namespace;
    let existing = session.call(session.cluster.secrets(namespace)).await?;
    let mut missing: BTreeSet<&String> = definition.generate_secrets.iter().collect();
    missing.retain(|name| existing.iter().all(|secret| secret.name != **name));
    for name in &missing {
        if is_dry_run {
            eprintln!("secret {name} would be generated");
        } else {
            session
                .call(session.cluster.set_secret(namespace, name, random_value()))
                .await?;
            eprintln!("secret {name} generated");
        }
    }
    if is_dry_run {
        let spec = &mut definition.spec;
        let components = spec
            .components
            .iter_mut()
            .filter_map(|component| component.spec.as_mut()?.launch.as_mut());
        for launch in components.chain(&mut spec.launch) {
            launch.secrets.retain(|secret| !missing.contains(&secret.name));
        }
    }
    Ok(())
}

/// Rejects an anti-affinity that the registered hosts cannot satisfy.
async fn check_placement(session: &Session, file: &spec::Loaded) -> Result {
    let parts = file
        .definitions
        .iter()
        .flat_map(|definition| spec::parts(&definition.spec));
    let mut placements = parts.filter_map(|(_, spec)| spec.placement.as_ref());
    if placements.all(|placement| placement.anti_affinity.is_empty()) {
        return Ok(());
    }
    let mut hosts = match session.call(session.cluster.hosts()).await {
        // A namespace's own users may not list the hosts.
        Err(error) if error.kind == holdfast_client::ErrorKind::Denied => return Ok(()),
        hosts => hosts?,
    };
    for site in sites_of(session, &hosts).await {
        let members = hosts
            .iter_mut()
            .filter(|host| site.hosts.iter().any(|member| member.id == host.id));
        for host in members {
            host.labels = site
                .labels
                .clone()
                .into_iter()
                .chain(host.labels.clone())
                .collect();
        }
    }
    file.check_placement(&hosts).map_err(|error| {
        Failure::from(error).with_hint("add hosts, or add --force to let the surplus instances wait for them")
    })
}

/// A misspelt site would silently get no instances. The cluster accepts it, because it may be added later.
async fn warn_of_unknown_sites(session: &Session, file: &spec::Loaded) {
    let shares = file
        .definitions
        .iter()
        .flat_map(|definition| &definition.spec.sites);
    let mut names: BTreeSet<&str> = shares.map(|share| share.name.as_str()).collect();
    if !names.is_empty()
        && let Ok(sites) = session.call(session.cluster.sites()).await
    {
        names.retain(|name| sites.iter().all(|site| site.name != *name));
        for name in names {
            eprintln!("warning: site {name} is not registered; see: holdfast site list");
        }
    }
}

/// Returns the plan, and a client that accepts exactly the hazards that `force` has accepted in it.
async fn dry_run(
    session: &Session,
    request: &v1::ApplyServiceRequest,
    force: &Force,
) -> Result<(Plan, Client)> {
    let service = &ServiceName::new(&request.namespace, &request.name);
    let response = force.call(session, async |cluster| {
        Ok((cluster.apply_service(request.clone()).await?, cluster.clone()))
    });
    let (response, cluster) = response.await.map_err(|error| apply_failure(error, service))?;
    for warning in &response.warnings {
        eprintln!("warning: service {service}: {warning}");
    }
    let mut plan = Plan::new(service, response);
    if let Some(spec) = request
        .spec
        .as_ref()
        .filter(|spec| plan.created && !spec.restore_from.is_empty())
    {
        super::backup::check_restore_from(session, spec).await?;
    }
    // The rest is only remarks, so failing to read the service does not stop the change.
    let view = if plan.created {
        None
    } else {
        session.call(session.cluster.service(service)).await.ok()
    };
    if let Some(spec) = &request.spec {
        warnings::of_empty_waves(session, service, spec, view.as_ref()).await;
        warnings::of_lockout(session, service, spec).await;
    }
    plan.scale_override = view.and_then(|view| view.service?.scaled);
    Ok((plan, cluster))
}

/// Waits for the change if requested, and prints the outcome.
async fn finish(session: &Session, plan: &Plan, wait: Wait, has_several: bool) -> Result {
    let service = &plan.service();
    let prefix = if has_several {
        format!("{service}: ")
    } else {
        String::new()
    };
    let version = plan.version;
    let goal = Goal { revision: 0, version };
    let text = match (wait.end(session, service, goal).await?, plan.is_empty()) {
        (Some(end), _) => format!("\n{prefix}version {version} {end}"),
        (None, false) => {
            format!(
                "\n{prefix}version {version} applied; follow the change with: holdfast service watch {service}"
            )
        }
        // The table output is already complete.
        (None, true) => return session.output.json_only(plan),
    };
    session.output.done(plan, text)
}

fn apply_failure(error: holdfast_client::Error, service: &ServiceName) -> Failure {
    let kind = error.kind;
    let is_guard_denial = error.is_guard_denial();
    let failure = Failure::from(error);
    match kind {
        ErrorKind::NotFound => failure.with_hint(format!(
            "create it: holdfast namespace create {}",
            service.namespace
        )),
        ErrorKind::Refused if is_guard_denial => failure.with_hint(guard_hint(service)),
        ErrorKind::Refused => failure.with_hint(format!("for details: holdfast service describe {service}")),
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    fn spec(change: impl FnOnce(&mut v1::Spec)) -> v1::Spec {
        let mut spec = spec::with_defaults(&v1::Spec::default());
        change(&mut spec);
        spec
    }

    fn check(before: Option<v1::Spec>, replaces: bool, expected: &str) {
        let command =
            |spec: &mut v1::Spec| spec.launch.as_mut().expect("set").command.push("true".to_owned());
        let service: ServiceName = "team-a/web".parse().expect("a name");
        let response = v1::ApplyServiceResponse {
            version: 3,
            spec: Some(spec(command)),
            before,
            replaces,
            ..Default::default()
        };
        assert_eq!(
            Plan::new(&service, response).table(&Output::new(Format::Table)),
            expected
        );
    }

    #[test]
    fn long_values_show_their_difference() {
        let text = |middle: &str| format!("{}{middle}{}", "ä".repeat(100), "z".repeat(100));
        let expected = format!("...{}new{}...", "ä".repeat(20), "z".repeat(37));
        assert_eq!(excerpt(&text("new"), &text("old")), expected);
    }

    #[test]
    fn plan_describes_the_effect() {
        check(
            None,
            false,
            "service team-a/web is new\n\nFIELD     VALUE\ncommand   [\"true\"]",
        );
        let other = spec(|spec| {
            spec.launch
                .as_mut()
                .expect("set")
                .command
                .push("false".to_owned())
        });
        check(
            Some(other),
            true,
            "service team-a/web changes in 1 field; its instances are replaced by a rolling update\n\n\
             FIELD     BEFORE      AFTER\ncommand   [\"false\"]   [\"true\"]",
        );
        let same = spec(|spec| spec.launch.as_mut().expect("set").command.push("true".to_owned()));
        check(Some(same), false, "service team-a/web is unchanged at version 3");
    }

    #[test]
    fn plan_announces_a_version_that_changes_no_field() {
        let with = |spread_by: &str, spread: Vec<String>| {
            Some(spec(|spec| {
                let placement = spec.placement.get_or_insert_default();
                (placement.spread_by, placement.spread) = (spread_by.to_owned(), spread);
            }))
        };
        let response = v1::ApplyServiceResponse {
            version: 2,
            before: with("zone", Vec::new()),
            spec: with("", vec!["zone".to_owned()]),
            ..Default::default()
        };
        let table = Plan::new(&"web".parse().expect("a name"), response).table(&Output::new(Format::Table));
        assert!(table.ends_with("is stored again as version 2"), "{table}");
    }
}
