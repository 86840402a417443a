//! Change plans as tables and as Mermaid flowcharts.

use crate::command::service::display::or_dash;
use crate::command::service::table::number_or;
use crate::output::{Output, Severity, Text, cell, date};
use crate::progress::plan::service_of;
use holdfast_client::v1;

/// Renders a list of plans.
pub fn list(output: &Output, plans: &[v1::ChangePlan]) -> String {
    let rows = plans.iter().map(|plan| {
        vec![
            cell(service_of(plan)),
            cell(plan.id),
            cell(&plan.kind),
            cell(&plan.target),
            state(plan),
            or_dash(&plan.initiator),
            cell(date(plan.started_wall_ms)),
            cell(&plan.reason),
        ]
    });
    let header = [
        "SERVICE", "PLAN", "KIND", "TARGET", "STATE", "BY", "STARTED", "REASON",
    ];
    output.table(&header, rows.collect())
}

fn state(plan: &v1::ChangePlan) -> Text {
    let severity = match plan.state() {
        v1::ChangeState::Done => Severity::Good,
        v1::ChangeState::Paused | v1::ChangeState::Blocked | v1::ChangeState::Aborted => Severity::Warn,
        v1::ChangeState::Failed => Severity::Bad,
        _ => Severity::Plain,
    };
    Text::styled(&plan.state, severity)
}

fn step_state(step: &v1::ChangeStep) -> Text {
    let severity = match step.state() {
        v1::StepState::Done => Severity::Good,
        _ => Severity::Plain,
    };
    Text::styled(&step.state, severity)
}

/// Renders a plan and its steps.
pub fn plan(output: &Output, plan: &v1::ChangePlan) -> String {
    let time = |wall_ms| {
        if wall_ms == 0 {
            String::new()
        } else {
            date(wall_ms)
        }
    };
    let steps = match (plan.id, plan.is_open()) {
        (0, _) => plan.steps.len().to_string(),
        (_, true) => format!("{} of {} done", plan.steps_done, plan.steps.len()),
        (_, false) => String::new(),
    };
    let fields = [
        ("service", service_of(plan).to_string()),
        ("id", number_or(plan.id, "")),
        ("kind", plan.kind.clone()),
        ("target", plan.target.clone()),
        ("state", plan.state.clone()),
        ("reason", plan.reason.clone()),
        ("next", plan.next_command().unwrap_or_default()),
        ("initiator", plan.initiator.clone()),
        ("started", time(plan.started_wall_ms)),
        ("ended", time(plan.ended_wall_ms)),
        ("steps", steps),
    ];
    let order = plan.order.iter().map(|order| ("order", order.clone()));
    let limits = plan.limits.iter().map(|limit| ("limit", limit.clone()));
    let rows = fields
        .into_iter()
        .chain(order)
        .chain(limits)
        .filter(|(_, value)| !value.is_empty());
    let rows = rows.map(|(name, value)| {
        vec![
            cell(name),
            if name == "state" { state(plan) } else { cell(value) },
        ]
    });
    let summary = output.table(&["PLAN", ""], rows.collect());
    if plan.steps.is_empty() {
        return summary;
    }
    let has_sites = plan.steps.iter().any(|step| !step.site.is_empty());
    let rows = plan.steps.iter().map(|step| {
        let mut row = vec![
            cell(step.id),
            cell(number_or(step.wave.into(), "-")),
            cell(&step.action),
            cell(&step.target),
        ];
        row.extend(has_sites.then(|| or_dash(&step.site)));
        row.extend([step_state(step), or_dash(&ranges(&step.after))]);
        row
    });
    let mut header = vec!["STEP", "WAVE", "ACTION", "TARGET", "SITE", "STATE", "AFTER"];
    header.retain(|column| has_sites || *column != "SITE");
    format!("{summary}\n\n{}", output.table(&header, rows.collect()))
}

/// `1-3,7`. A gate can follow thousands of steps.
fn ranges(ids: &[u32]) -> String {
    let mut ids = ids.to_vec();
    ids.sort_unstable();
    let runs = ids.chunk_by(|a, b| b - a <= 1).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

/// `restart redis-0-1`.
pub fn label(step: &v1::ChangeStep) -> String {
    format!("{} {}", step.action, step.target)
}

/// Renders the steps as a flowchart. Gates are hexagons.
pub fn mermaid(plan: &v1::ChangePlan) -> String {
    let mut lines = vec!["flowchart TD".to_owned()];
    if plan.steps.is_empty() {
        lines.push("none[\"no steps\"]".to_owned());
    }
    for step in &plan.steps {
        let text = escape(&match step.site.as_str() {
            "" => label(step),
            site => format!("{} in {site}", label(step)),
        });
        let (open, close) = if step.is_gate() { ("{{", "}}") } else { ("[", "]") };
        let class = match step.state() {
            v1::StepState::Done => ":::done",
            v1::StepState::Running => ":::running",
            _ => "",
        };
        lines.push(format!("s{}{open}\"{text}\"{close}{class}", step.id));
        lines.extend(
            step.after
                .iter()
                .map(|earlier| format!("s{earlier} --> s{}", step.id)),
        );
    }
    if plan.is_open() {
        lines.push("classDef done fill:#c8e6c9,color:#000".to_owned());
        lines.push("classDef running fill:#fff59d,color:#000".to_owned());
    }
    lines.join("\n    ")
}

/// Writes all but harmless characters as entity codes. In a quoted label, Mermaid still interprets HTML and Markdown.
fn escape(text: &str) -> String {
    let escaped = text.chars().map(|c| {
        if c.is_alphanumeric() || " -.,/".contains(c) {
            c.to_string()
        } else {
            format!("#{};", u32::from(c))
        }
    });
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Format;

    fn example() -> v1::ChangePlan {
        let step = |id, action: &str, target: &str, after: &[u32]| v1::ChangeStep {
            id,
            action: action.to_owned(),
            step_action: v1::StepAction::from_name(action).into(),
            target: target.to_owned(),
            wave: 1,
            after: after.to_vec(),
            state: "waiting".to_owned(),
            step_state: v1::StepState::Waiting.into(),
            ..Default::default()
        };
        v1::ChangePlan {
            service: "db".to_owned(),
            kind: "restart".to_owned(),
            change_kind: v1::ChangeKind::Restart.into(),
            state: "preview".to_owned(),
            change_state: v1::ChangeState::Preview.into(),
            steps: vec![
                step(1, "restart", "db-0-1", &[]),
                step(2, "approval", "a\"]\n<b>#1;", &[1]),
            ],
            ..Default::default()
        }
    }

    #[test]
    fn mermaid_keeps_text_inside_its_label() {
        assert_eq!(
            mermaid(&example()),
            "flowchart TD\n    s1[\"restart db-0-1\"]\n    \
             s2{{\"approval a#34;#93;#10;#60;b#62;#35;1#59;\"}}\n    s1 --> s2"
        );
    }

    #[test]
    fn table_lists_steps_and_their_predecessors() {
        let text = plan(&Output::new(Format::Table), &example());
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = "PLAN service db kind restart state preview steps 2 \
                        STEP WAVE ACTION TARGET STATE AFTER 1 1 restart db-0-1 waiting -";
        assert!(words.starts_with(expected), "{words}");
        assert_eq!(ranges(&[7, 1, 2, 3, 9, 10]), "1-3,7,9-10");
    }
}
