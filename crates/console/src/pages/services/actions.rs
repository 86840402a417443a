//! Scale, switch over, roll back, restart, pause and resume.

use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use proto::v1;
use tonic::Status;
use types::limits::{SERVICE_INSTANCES, SHARDS};

use super::topology::member_name;
use super::{Service, ServicePath, instances, request, versions};
use crate::action::Action;
use crate::context::Context;
use crate::format;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// The arguments of `holdfast service VERB SERVICE OPERANDS FLAGS`. A service's name may start with a dash.
fn command(service: &Service, verb: &str, operand: Option<String>, flags: &[(&str, String)]) -> Vec<String> {
    let operands = std::iter::once(service.name()).chain(operand);
    let flags = flags
        .iter()
        .flat_map(|(name, value)| [format!("--{name}"), value.clone()]);
    let start = ["service", verb].map(str::to_owned).into_iter();
    if service.name().starts_with('-') {
        start
            .chain(flags)
            .chain(["--".to_owned()])
            .chain(operands)
            .collect()
    } else {
        start.chain(operands).chain(flags).collect()
    }
}

/// A numeric parameter. A confirmation that lacks it adds `default` to the URL that it submits, so that the request
/// does what was shown.
fn pinned(context: &mut Context, name: &str, default: Option<u64>) -> Result<Option<u64>, Status> {
    let value = context.number(name)?;
    if value.is_none() && context.form.is_some() {
        return Err(Status::invalid_argument(format!(
            "The parameter `{name}` is required."
        )));
    }
    if let Some(value) = value.or(default) {
        context.here = context.here.clone().with(name, value);
    }
    Ok(value.or(default))
}

/// A number of instances or shards.
fn size(context: &Context, name: &str, min: u32, max: u32) -> Result<Option<u32>, Status> {
    match context.number(name)? {
        Some(size) if !(min..=max).contains(&size) => Err(Status::invalid_argument(format!(
            "`{name}` must be from {min} to {max}, got {size}."
        ))),
        size => Ok(size),
    }
}

/// The number of instances in each shard.
pub(super) fn shard_size(component: &v1::Component) -> u32 {
    let scaling = component.spec.as_ref().and_then(|spec| spec.scaling.as_ref());
    scaling.map_or(1, |scaling| scaling.min)
}

pub(super) async fn scale(context: Context, path: ServicePath) -> PageResult<Response> {
    let service = Service::load(&context, &path).await?;
    if ["instances", "shards"]
        .iter()
        .all(|name| context.param(name).trim().is_empty())
    {
        return match context.form {
            None => Ok(scale_form(&service).into_response()),
            Some(_) => Err(Status::invalid_argument("The parameter `instances` is required.").into()),
        };
    }
    if !service.spec.components.is_empty() {
        return resize(context, &service).await;
    }
    if !context.param("shards").is_empty() || !context.param("component").is_empty() {
        return Err(Status::invalid_argument("The service has no components. Give only `instances`.").into());
    }
    let instances = match context.param("instances") {
        "auto" => None,
        _ => size(&context, "instances", 0, SERVICE_INSTANCES)?,
    };
    let name = service.name();
    let current = service.status.instances;
    let operand = instances.map_or("auto".to_owned(), |count| count.to_string());
    let action = Action {
        title: match instances {
            Some(count) => format!("Scale {name} to {}?", format::count(count, "instance")),
            None => format!("Scale {name} according to its specification?"),
        },
        label: "Scale",
        effect: html! {
            p {
                "The service now wants " (format::count(current, "instance")) ". "
                @if instances.is_some() { "The new number overrides its specification and its autoscaler until you remove it." }
                @else { "This removes the override." }
            }
        },
        command: command(&service, "scale", Some(operand), &[]),
        is_disruptive: instances.is_some_and(|count| count < current),
        back: service.link(""),
    };
    let (namespace, name) = path.0;
    let request = v1::ScaleServiceRequest {
        namespace,
        name,
        instances,
        session: None,
    };
    let call = async {
        context
            .api
            .services()
            .scale(request)
            .await
            .map(|_| service.link(""))
    };
    Ok(action.serve(&context, call).await)
}

/// Asks for the new size, and leads to the confirmation.
fn scale_form(service: &Service) -> Page {
    let number = |label: &str, name: &str, value: u32, min: u32, max: u32| {
        html! {
            label .field { (label) input type="number" name=(name) value=(value) min=(min) max=(max) required; }
        }
    };
    let form = |fields: Markup| html! { form .filters { (fields) button .primary { "Continue" } } };
    let body = html! {
        div .card.narrow {
            @if service.spec.components.is_empty() {
                (form(number("Instances", "instances", service.status.instances, 0, SERVICE_INSTANCES)))
            }
            @for component in &service.spec.components {
                h2 { "Component " (component.name) }
                (form(html! {
                    input type="hidden" name="component" value=(component.name);
                    (number("Instances per shard", "instances", shard_size(component), 1, SERVICE_INSTANCES))
                    (number("Shards", "shards", component.shards, 1, SHARDS))
                }))
            }
            div .buttons {
                @if service.record.scaled.is_some() && service.spec.components.is_empty() {
                    a .button href=(service.link("scale").with("instances", "auto")) { "Remove the override" }
                }
                a #cancel .button href=(service.link("")) { "Cancel" }
            }
        }
    };
    Page::new(format!("Scale {}", service.name()), body).refresh(None)
}

/// Applies a version in which one component has another size, unless the service has changed since the confirmation.
async fn resize(mut context: Context, service: &Service) -> PageResult<Response> {
    let version = pinned(&mut context, "version", Some(service.record.version))?;
    let instances = size(&context, "instances", 1, SERVICE_INSTANCES)?;
    let shards = size(&context, "shards", 1, SHARDS)?;
    let mut spec = service.spec.clone();
    let wanted = context.param("component");
    let is_only = spec.components.len() == 1;
    let mut components = spec.components.iter_mut();
    let component = components.find(|component| component.name == wanted || (is_only && wanted.is_empty()));
    let unknown = || Status::invalid_argument("`component` must name a component of the service.");
    let component = component.ok_or_else(unknown)?;
    let before = (component.shards, shard_size(component));
    let after = (shards.unwrap_or(before.0), instances.unwrap_or(before.1));
    let scaling = component
        .spec
        .get_or_insert_default()
        .scaling
        .get_or_insert_default();
    component.shards = after.0;
    scaling.min = after.1;
    scaling.max = after.1;
    let describe = |(shards, size): (u32, u32)| {
        format!(
            "{} of {}",
            format::count(shards, "shard"),
            format::count(size, "instance")
        )
    };
    let mut flags = vec![("component", component.name.clone())];
    flags.extend(shards.map(|shards| ("shards", shards.to_string())));
    let action = Action {
        title: format!(
            "Scale {} of {} to {}?",
            component.name,
            service.name(),
            describe(after)
        ),
        label: "Scale",
        effect: html! {
            p {
                "The component now has " (describe(before)) ". This applies a new version. Change the service file "
                "too, or applying it again reverts the size."
            }
        },
        command: command(service, "scale", instances.map(|count| count.to_string()), &flags),
        is_disruptive: after.0 < before.0 || after.1 < before.1,
        back: service.link(""),
    };
    let request = v1::ApplyServiceRequest {
        namespace: service.view.namespace.clone(),
        name: service.view.name.clone(),
        spec: Some(spec),
        version: version.unwrap_or_default(),
        ..v1::ApplyServiceRequest::default()
    };
    let call = async {
        context
            .api
            .services()
            .apply(request)
            .await
            .map(|_| service.link(""))
    };
    Ok(action.serve(&context, call).await)
}

pub(super) async fn switchover(mut context: Context, path: ServicePath) -> PageResult<Response> {
    let mut client = context.api.groups();
    let (service, topology) = tokio::join!(Service::load(&context, &path), client.topology(request(&path)));
    let service = service?;
    let groups = topology?.into_inner().groups;
    let component = context.param("component").to_owned();
    let shard = context.number("shard")?.unwrap_or(0);
    let group = groups
        .iter()
        .find(|group| group.component == component && group.shard == shard);
    let group = group.ok_or_else(|| Status::not_found("The service has no such component or shard."))?;
    let members = group
        .members
        .iter()
        .filter_map(|member| Some((member.lag, member.instance.as_ref()?)));
    let replicas: Vec<_> = members
        .filter(|(_, instance)| instance.role() == v1::InstanceRole::Replica && instances::is_ready(instance))
        .collect();
    let best = replicas.iter().min_by_key(|(lag, _)| lag.unwrap_or(u64::MAX));
    let to = pinned(&mut context, "to", best.map(|(_, instance)| instance.id))?.filter(|to| *to != 0);
    let to =
        to.ok_or_else(|| Status::failed_precondition("A switchover needs a ready replica in the shard."))?;
    let here = service
        .link("")
        .with("component", &component)
        .with("shard", shard);
    let flags = [
        ("component", component.clone()),
        ("shard", shard.to_string()),
        ("to", to.to_string()),
    ];
    let action = Action {
        title: format!("Switch {} over to {}?", service.name(), member_name(group, to)),
        label: "Switch over",
        effect: html! {
            p {
                "The primary of " (component) " shard " (shard) " is " strong { (member_name(group, group.primary)) }
                ". Writes pause until " strong { (member_name(group, to)) } " has caught up and taken over."
            }
            ul {
                @for (lag, replica) in &replicas {
                    li {
                        @if replica.id == to { strong { (instances::name(replica)) } } @else {
                            a href=(context.here.clone().with("to", replica.id)) { "Choose " (instances::name(replica)) }
                        }
                        span .muted { " · lag " (lag.map_or("unknown".to_owned(), format::number)) " " (replica.site) }
                    }
                }
            }
        },
        command: command(&service, "switchover", None, &flags),
        is_disruptive: true,
        back: here.clone(),
    };
    let (namespace, name) = path.0;
    let request = v1::SwitchoverRequest {
        group: Some(v1::GroupRequest {
            namespace,
            name,
            component,
            shard,
        }),
        to,
        force: false,
    };
    let call = async { client.switchover(request).await.map(|_| here) };
    Ok(action.serve(&context, call).await)
}

pub(super) async fn rollback(mut context: Context, path: ServicePath) -> PageResult<Response> {
    let service = Service::load(&context, &path).await?;
    let version = pinned(&mut context, "to", service.rollback_target())?;
    let version =
        version.ok_or_else(|| Status::failed_precondition("The service has no earlier version."))?;
    let action = Action {
        title: format!("Roll {} back to version {version}?", service.name()),
        label: "Roll back",
        effect: html! {
            @if super::is_stateful(&service.spec) {
                (ui::notice(Tone::Warn, "The data is not rolled back. That version must be able to read it as it is now."))
            }
            p { "The specification changes from version " (service.record.version) " as follows:" }
            (versions::difference(&context, &service.spec, versions::spec_of(&service, version)?))
        },
        command: command(&service, "rollback", None, &[("to", version.to_string())]),
        is_disruptive: true,
        back: service.link("versions"),
    };
    let (namespace, name) = path.0;
    let request = v1::RollbackServiceRequest {
        namespace,
        name,
        version,
        session: None,
    };
    let call = async {
        context
            .api
            .services()
            .rollback(request)
            .await
            .map(|_| service.link(""))
    };
    Ok(action.serve(&context, call).await)
}

/// The confirmation pins the restart's number, so that submitting it twice restarts once.
pub(super) async fn restart(mut context: Context, path: ServicePath) -> PageResult<Response> {
    let service = Service::load(&context, &path).await?;
    let restarts = pinned(&mut context, "restarts", Some(service.record.restarts + 1))?.unwrap_or_default();
    let action = Action {
        title: format!("Restart {}?", service.name()),
        label: "Restart",
        effect: html! { p { "Its instances are restarted in turn, as in an update. Failed ones get a new restart budget." } },
        command: command(&service, "restart", None, &[]),
        is_disruptive: true,
        back: service.link(""),
    };
    let (namespace, name) = path.0;
    let request = v1::RestartServiceRequest {
        namespace,
        name,
        restarts,
    };
    let call = async {
        context
            .api
            .services()
            .restart(request)
            .await
            .map(|_| service.link(""))
    };
    Ok(action.serve(&context, call).await)
}

pub(super) async fn pause(context: Context, path: ServicePath) -> PageResult<Response> {
    set_desired(context, path, v1::Desired::Paused).await
}

pub(super) async fn resume(context: Context, path: ServicePath) -> PageResult<Response> {
    set_desired(context, path, v1::Desired::Running).await
}

async fn set_desired(context: Context, path: ServicePath, desired: v1::Desired) -> PageResult<Response> {
    let service = Service::load(&context, &path).await?;
    let is_pause = desired == v1::Desired::Paused;
    let label = if is_pause { "Pause" } else { "Resume" };
    let action = Action {
        title: format!("{label} {}?", service.name()),
        label,
        effect: html! {
            @if is_pause { p { "All of its instances stop and keep their data. It serves nothing until you resume it." } }
            @else { p { "Its instances start again, with their data." } }
        },
        command: command(&service, &label.to_lowercase(), None, &[]),
        is_disruptive: is_pause,
        back: service.link(""),
    };
    let (namespace, name) = path.0;
    let request = v1::WantServiceRequest {
        namespace,
        name,
        desired: desired.into(),
        ..v1::WantServiceRequest::default()
    };
    let call = async {
        context
            .api
            .services()
            .want(request)
            .await
            .map(|_| service.link(""))
    };
    Ok(action.serve(&context, call).await)
}
