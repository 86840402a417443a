//! What has happened to a service: the decisions of its autoscaler, and its events.

use maud::{Markup, html};
use proto::v1;

use super::{PAGE_SIZE, Service, ServicePath, no_match, versions};
use crate::context::Context;
use crate::format;
use crate::page::PageResult;
use crate::pages::visible;
use crate::ui::{self, Tone};

pub(super) async fn autoscaler(context: Context, path: ServicePath) -> PageResult {
    let service = Service::load(&context, &path).await?;
    let spec = &service.spec;
    let load = service.view.load.clone().unwrap_or_default();
    let is_autoscaled = spec
        .scaling
        .as_ref()
        .is_some_and(|scaling| scaling.min < scaling.max);
    let largest = load
        .decisions
        .iter()
        .map(|decision| decision.to)
        .max()
        .unwrap_or(0);
    let rows = html! {
        @for decision in load.decisions.iter().rev() {
            @let text = format!("{} {} to {}", if decision.to > decision.from { "↑" } else { "↓" }, decision.from, decision.to);
            tr {
                td { (ui::time(&context, decision.wall_ms)) }
                td { (ui::meter(Tone::Busy, decision.to.into(), largest.into(), text)) }
                td .wrap { (decision.text) }
            }
        }
    };
    let decisions = if load.decisions.is_empty() {
        ui::empty(
            "No decisions yet",
            "One appears when the load calls for another number of instances.",
        )
    } else {
        ui::table(&["When", "Instances", "Reason"], rows)
    };
    let mut settings = spec::additions(spec);
    settings.retain(|change| change.field.starts_with("instances") || change.field == "schedule");
    let body = html! {
        @if is_autoscaled || !spec.schedule.is_empty() || !load.decisions.is_empty() {
            (autoscaler_state(&context, &service, &load))
            (ui::card("Decisions", decisions))
            (ui::card("Settings", versions::listing(&context, &settings)))
        } @else {
            section .card {
                (ui::empty("This service is not autoscaled", if spec.components.is_empty() {
                    "Set `instances = { min = 1, max = 10, target = { requests = 100 } }` in its file, and run \
                     `holdfast service apply FILE`."
                } else {
                    "Components have a fixed size, which `holdfast service scale` changes."
                }))
            }
        }
    };
    Ok(service.page(&context, "Autoscaler", body))
}

fn autoscaler_state(context: &Context, service: &Service, load: &v1::Load) -> Markup {
    let scaling = service.spec.scaling.clone().unwrap_or_default();
    let pending = [
        ("more", load.more_since_ms, scaling.up_delay_ms),
        ("fewer", load.fewer_since_ms, scaling.down_delay_ms),
    ];
    html! {
        div {
            @if let Some(count) = service.record.scaled {
                (ui::notice(Tone::Warn, ui::prose(&format!(
                    "An override of {} suspends the autoscaler. Remove it with `holdfast service scale {} auto`.",
                    format::count(count, "instance"), service.name(),
                ))))
            }
            @if let Some(window) = spec::week::describe_active(&service.spec, context.now_ms()) {
                (ui::notice(Tone::Neutral, format!("The schedule applies: {window}.")))
            }
            @for (direction, since_ms, delay_ms) in pending {
                @if since_ms != 0 {
                    (ui::notice(Tone::Busy, format!(
                        "The load began to call for {direction} instances {}. The autoscaler acts if that lasts {}.",
                        service.elapsed(since_ms), format::duration(delay_ms),
                    )))
                }
            }
        }
    }
}

/// The state in an event, such as `NotReady`, as `not ready`.
fn state_words(state: &str) -> String {
    let mut words = String::new();
    for letter in state.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words
}

/// The tone of a state in words, which is that of an instance, or the phase or the health of a service.
fn state_tone(words: &str) -> Tone {
    use v1::InstanceState as State;
    let name = words.replace(' ', "_").to_uppercase();
    let state = State::from_str_name(&format!("INSTANCE_{name}"));
    let phase = v1::Phase::from_str_name(&format!("PHASE_{name}"));
    let health = v1::Health::from_str_name(&format!("HEALTH_{name}"));
    match (state, phase, health) {
        (Some(State::InstanceReady), ..) | (_, Some(v1::Phase::Running), _) => Tone::Good,
        (Some(State::InstanceNotReady | State::InstanceQuarantined), ..)
        | (_, Some(v1::Phase::RollingBack), _)
        | (.., Some(v1::Health::Degraded)) => Tone::Warn,
        (Some(State::InstanceFailed | State::InstanceLost), ..) | (.., Some(v1::Health::NoneReady)) => {
            Tone::Bad
        }
        _ => Tone::Neutral,
    }
}

fn transition(event: &v1::Event) -> Markup {
    let from = state_words(&event.from);
    let to = state_words(&event.to);
    let tone = state_tone(&to);
    html! {
        @if !from.is_empty() { span .muted { (from) " → " } }
        @if !to.is_empty() { (ui::badge(tone, to)) }
    }
}

pub(super) async fn events(context: Context, path: ServicePath) -> PageResult {
    let service = Service::load(&context, &path).await?;
    let instance = context.number::<u64>("instance")?;
    let wanted = context.param("q").to_lowercase();
    let events = service.view.events.iter().rev();
    // The filter sees only the text that is shown, or it would reveal the rest.
    let mut events: Vec<_> = events
        .map(|event| (event, visible::message(&context, &event.text)))
        .collect();
    events.retain(|(event, text)| {
        let words = format!("{} {} {text}", state_words(&event.from), state_words(&event.to));
        instance.is_none_or(|id| id == event.instance) && words.to_lowercase().contains(wanted.trim())
    });
    let (shown, pager) = ui::paginate(&context, "page", &events, PAGE_SIZE);
    let rows = html! {
        @for (event, text) in shown {
            tr {
                td { (ui::time(&context, event.wall_ms)) }
                td .nowrap {
                    @if event.instance == 0 { "service" } @else {
                        a href=(service.link("events").with("instance", event.instance)) { "instance " (event.instance) }
                    }
                }
                td .nowrap { (transition(event)) }
                td .wrap { (text) }
            }
        }
    };
    let body = html! {
        section .card {
            form .filters {
                (ui::filter(&context, "Text", "q"))
                (ui::filter(&context, "Instance ID", "instance"))
                button { "Filter" }
            }
            @if events.is_empty() { (no_match("recent event")) } @else {
                (ui::table(&["When", "Subject", "Change", "Details"], rows))
                (pager)
            }
        }
    };
    Ok(service.page(&context, "Events", body))
}
