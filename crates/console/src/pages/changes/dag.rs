//! Draws the steps of a plan.
//!
//! Each wave is a band that reads from left to right, with a lane for each shard. The bands are stacked, so the drawing
//! is at most five steps wide for any number of waves. A large wave shows one page of its lanes, those in progress
//! first, and a table above the drawing summarises every wave.
//!
//! ```text
//!    restart db-0-1 -> switchover db-0-0 -> restart db-0-0 -> health gate -.
//! .------------------------------------------------------------------------'
//! '> approval -+-> restart db-1-1 -> switchover db-1-0 -> restart db-1-0
//!              '-> restart db-2-1 -> switchover db-2-0 -> restart db-2-0
//! ```

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use proto::v1::{ChangeStep, StepAction, StepState};

use crate::context::Context;
use crate::format;
use crate::ui::{self, Tone};

/// Number of waves on one page.
const PAGE_WAVES: usize = 12;
/// Number of lanes on one page of a wave, if each is a shard, and if each is a single step.
const PAGE_SHARDS: usize = 4;
const PAGE_STEPS: usize = 10;
/// Maximum number of steps in a lane. A larger shard takes several.
const LANE_STEPS: usize = 12;
/// Maximum number of characters of a step's target that fit into its box.
const LABEL_CHARS: usize = 20;

// The geometry, in pixels.
const BOX_WIDTH: usize = 152;
const BOX_HEIGHT: usize = 40;
const COLUMN_PITCH: usize = 186;
const ROW_PITCH: usize = 48;
const MARGIN: usize = 44;
const HEADING_HEIGHT: usize = 32;
const BAND_GAP: usize = 22;

/// The steps of one wave of one component, or its steps that add, remove or move.
struct Wave<'a> {
    steps: &'a [ChangeStep],
    lanes: Vec<&'a [ChangeStep]>,
}

/// A step's box.
struct Node<'a> {
    step: &'a ChangeStep,
    band: usize,
    x: usize,
    y: usize,
    /// The predecessors that no other predecessor implies.
    edges: Vec<u32>,
    ancestors: BTreeSet<u32>,
}

#[derive(Default)]
struct Layout<'a> {
    nodes: BTreeMap<u32, Node<'a>>,
    /// The top and the bottom of each band.
    bands: Vec<(usize, usize)>,
}

fn is_rollout(step: &ChangeStep) -> bool {
    step.is_gate()
        || matches!(
            step.action(),
            StepAction::Restart | StepAction::Reload | StepAction::Switchover
        )
}

fn count(steps: &[ChangeStep], state: StepState) -> usize {
    steps.iter().filter(|step| step.state() == state).count()
}

/// Whether a step is running, and not merely waiting for an approval.
fn is_working(step: &ChangeStep) -> bool {
    step.state() == StepState::Running && step.action() != StepAction::Approval
}

/// The progress of some steps together.
fn progress(steps: &[ChangeStep]) -> (Tone, &'static str) {
    match count(steps, StepState::Waiting) {
        _ if steps.iter().any(ChangeStep::awaits_approval) => (Tone::Warn, "needs approval"),
        _ if count(steps, StepState::Done) == steps.len() => (Tone::Good, "done"),
        waiting if waiting == steps.len() => (Tone::Neutral, "waiting"),
        _ => (Tone::Busy, "running"),
    }
}

impl<'a> Wave<'a> {
    fn split(steps: &'a [ChangeStep]) -> Vec<Wave<'a>> {
        let same = |a: &ChangeStep, b: &ChangeStep| {
            (&a.component, a.wave, is_rollout(a)) == (&b.component, b.wave, is_rollout(b))
        };
        steps.chunk_by(same).map(Wave::new).collect()
    }

    fn new(steps: &'a [ChangeStep]) -> Wave<'a> {
        let shards = steps
            .chunk_by(|a, b| !a.component.is_empty() && (a.shard, a.is_gate()) == (b.shard, b.is_gate()));
        let lanes = shards.filter(|shard| !shard[0].is_gate());
        let lanes = lanes.flat_map(|shard| shard.chunks(LANE_STEPS)).collect();
        let mut wave = Wave { steps, lanes };
        if wave.lanes.len() > wave.page_size() {
            let order = |lane: &&[ChangeStep]| {
                (
                    count(lane, StepState::Running) == 0,
                    count(lane, StepState::Waiting) == 0,
                )
            };
            wave.lanes.sort_by_cached_key(order);
        }
        wave
    }

    fn page_size(&self) -> usize {
        if self.steps[0].component.is_empty() {
            PAGE_STEPS
        } else {
            PAGE_SHARDS
        }
    }

    fn title(&self) -> String {
        let first = &self.steps[0];
        let what = match first.action() {
            _ if is_rollout(first) => format!("Wave {}", first.wave),
            StepAction::AddShard | StepAction::RemoveShard => "Shards".to_owned(),
            _ => "Instances".to_owned(),
        };
        match first.component.as_str() {
            "" => what,
            component => format!("{what} of {component}"),
        }
    }
}

impl<'a> Layout<'a> {
    /// Adds a band with the gates of a wave and some of its lanes.
    fn add_band(&mut self, wave: &Wave<'a>, lanes: &[&'a [ChangeStep]]) {
        let top = self.bands.last().map_or(0, |(_, bottom)| bottom + BAND_GAP);
        let gates = |action: &'static str| wave.steps.iter().filter(move |step| step.action == action);
        let mut left = MARGIN;
        for step in gates("approval") {
            left = self.add_node(step, left).x + COLUMN_PITCH;
        }
        let mut y = top + HEADING_HEIGHT;
        let mut right = left;
        for lane in lanes {
            let mut columns = BTreeMap::<usize, Vec<u32>>::new();
            for step in *lane {
                let x = self.add_node(step, left).x;
                columns.entry(x).or_default().push(step.id);
                right = right.max(x + COLUMN_PITCH);
            }
            let height = ROW_PITCH * columns.values().map(Vec::len).max().unwrap_or(0);
            columns.values().for_each(|ids| self.centre(ids, y, height));
            y += height;
        }
        for step in gates("health-gate") {
            right = self.add_node(step, right).x + COLUMN_PITCH;
        }
        let height = (y - top - HEADING_HEIGHT).max(ROW_PITCH);
        for step in wave.steps.iter().filter(|step| step.is_gate()) {
            self.centre(&[step.id], top + HEADING_HEIGHT, height);
        }
        self.bands.push((top, top + HEADING_HEIGHT + height + 4));
    }

    /// Places a step at `left`, or else to the right of its predecessors in the current band.
    fn add_node(&mut self, step: &'a ChangeStep, left: usize) -> &Node<'a> {
        let band = self.bands.len();
        let mut x = left;
        let mut ancestors = BTreeSet::new();
        let shown: Vec<&Node> = step.after.iter().filter_map(|id| self.nodes.get(id)).collect();
        for earlier in shown.iter().filter(|node| node.band == band) {
            x = x.max(earlier.x + COLUMN_PITCH);
            ancestors.extend(&earlier.ancestors);
        }
        let ids = shown.iter().map(|node| node.step.id);
        let edges: Vec<u32> = ids.filter(|id| !ancestors.contains(id)).collect();
        ancestors.extend(&edges);
        let node = Node {
            step,
            band,
            x,
            y: 0,
            edges,
            ancestors,
        };
        self.nodes.entry(step.id).or_insert(node)
    }

    /// Stacks the boxes of a column in the middle of the given space.
    fn centre(&mut self, ids: &[u32], top: usize, height: usize) {
        for (row, id) in ids.iter().enumerate() {
            let y = top + (height - ids.len() * ROW_PITCH) / 2 + row * ROW_PITCH;
            self.nodes.entry(*id).and_modify(|node| node.y = y);
        }
    }

    /// The SVG path of an edge, with its arrowhead. An edge to another band runs below its own and down the margin.
    fn edge(&self, from: &Node, to: &Node) -> String {
        let from_x = from.x + BOX_WIDTH;
        let from_y = from.y + BOX_HEIGHT / 2;
        let to_x = to.x - 2;
        let to_y = to.y + BOX_HEIGHT / 2;
        let route = if from.band == to.band {
            format!(
                "H{} C{1} {from_y} {1} {to_y} {2} {to_y}",
                to_x - 34,
                to_x - 18,
                to_x - 6
            )
        } else {
            let below = self.bands[from.band].1 + BAND_GAP / 2;
            let trunk = 3 + from.band % 3 * 6;
            format!("h12 V{below} H{trunk} V{to_y}")
        };
        format!("M{from_x} {from_y} {route} H{to_x} m-5 -4 l5 4 l-5 4")
    }

    fn draw(&self, titles: &[String], label: &str) -> Markup {
        let columns = self.nodes.values().map(|node| node.x + BOX_WIDTH + 24);
        let width = columns.fold(MARGIN + 3 * COLUMN_PITCH, usize::max);
        let height = self.bands.last().map_or(0, |(_, bottom)| bottom + 1);
        html! {
            svg .dag role="img" aria-label=(label) width=(width) viewBox={ "0 0 " (width) " " (height) } {
                @for ((top, bottom), title) in self.bands.iter().zip(titles) {
                    rect .band x=(MARGIN - 20) y=(top) width=(width + 19 - MARGIN) height=(bottom - top) rx="8" {}
                    text .heading x=(MARGIN) y=(top + 21) { (title) }
                }
                @for node in self.nodes.values() {
                    @for from in node.edges.iter().map(|id| &self.nodes[id]) {
                        path .pending[from.step.state() != StepState::Done] d=(self.edge(from, node)) {}
                    }
                }
                @for node in self.nodes.values() { (draw_node(node)) }
            }
        }
    }
}

fn draw_node(node: &Node) -> Markup {
    let step = node.step;
    let (tone, state) = progress(std::slice::from_ref(step));
    // The end of a name tells the instances apart.
    let excess = step.target.chars().count().saturating_sub(LABEL_CHARS);
    let tail: String = step.target.chars().skip(excess).collect();
    html! {
        g .step.(tone.class()) transform={ "translate(" (node.x) " " (node.y) ")" } {
            title { (step.action) " " (step.target) @if !step.site.is_empty() { " in " (step.site) } ": " (state) }
            rect width=(BOX_WIDTH) height=(BOX_HEIGHT) rx=(if step.is_gate() { BOX_HEIGHT / 2 } else { 6 }) {}
            text .symbol x="16" y="25" { (tone.symbol()) }
            text .action x="29" y="17" { (step.action.replace('-', " ")) }
            text x="29" y="32" { @if excess > 0 { "…" } (tail) }
        }
    }
}

/// Renders the summary of the waves, the drawing and its legend.
pub(super) fn render(context: &Context, steps: &[ChangeStep]) -> Markup {
    let done_of = |steps: &[ChangeStep]| {
        let done = count(steps, StepState::Done);
        let all = steps.len();
        (
            done,
            format!("{} of {} done", format::number(done), format::count(all, "step")),
        )
    };
    let waves: Vec<_> = Wave::split(steps).into_iter().zip(1..).collect();
    let (waves, pager) = ui::paginate(context, "page", &waves, PAGE_WAVES);
    let mut layout = Layout::default();
    let mut titles = Vec::new();
    let mut rows = Vec::new();
    for (wave, number) in waves {
        let (lanes, pager) = ui::paginate(context, &format!("wave{number}"), &wave.lanes, wave.page_size());
        layout.add_band(wave, lanes);
        let shown: usize = lanes.iter().map(|lane| lane.len()).sum();
        titles.push(
            match wave.steps.iter().filter(|step| !step.is_gate()).count() - shown {
                0 => wave.title(),
                hidden => format!("{} · {} not shown", wave.title(), format::count(hidden, "step")),
            },
        );
        let (tone, state) = progress(wave.steps);
        let (done, text) = done_of(wave.steps);
        rows.push(html! {
            tr {
                td .text { (wave.title()) }
                td { (ui::badge(tone, state)) }
                td { (ui::meter(tone, done as f64, wave.steps.len() as f64, text)) }
                td .number { (format::number(wave.steps.iter().filter(|step| is_working(step)).count())) }
                td { (pager) }
            }
        });
    }
    let is_paged = waves.iter().any(|(wave, _)| wave.lanes.len() > wave.page_size());
    let headings = [
        "Wave",
        "State",
        "Progress",
        ">Running",
        if is_paged { ">Drawn, in progress first" } else { "" },
    ];
    let summary = done_of(steps).1;
    html! {
        div .waves { (ui::table(&headings, html! { @for row in &rows { (row) } })) }
        (pager)
        div .dag-legend {
            strong { (summary) }
            (ui::badge(Tone::Good, "done")) (ui::badge(Tone::Busy, "running"))
            (ui::badge(Tone::Warn, "needs approval")) (ui::badge(Tone::Neutral, "waiting"))
        }
        div .scroll tabindex="0" { (layout.draw(&titles, &format!("The order of the plan's steps: {summary}"))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A wave with one shard, a health gate, and a wave that needs an approval with the other shards.
    fn update(shards: u32) -> Vec<ChangeStep> {
        let mut steps = Vec::new();
        let mut push = |action: &str, shard: u32, wave: u32, after: Vec<u32>| {
            let id = steps.len() as u32 + 1;
            steps.push(ChangeStep {
                id,
                action: action.to_owned(),
                step_action: StepAction::from_name(action).into(),
                component: "db".to_owned(),
                shard,
                wave,
                after,
                state: "waiting".to_owned(),
                step_state: StepState::Waiting.into(),
                ..Default::default()
            });
            id
        };
        let mut gates = Vec::new();
        for shard in 0..shards {
            let wave = shard.min(1) + 1;
            let mut restarts: Vec<u32> = (0..4)
                .map(|_| push("restart", shard, wave, gates.clone()))
                .collect();
            let switchover = push("switchover", shard, wave, [&gates[..], &restarts[..]].concat());
            restarts.push(push("restart", shard, wave, vec![switchover]));
            if shard == 0 {
                let gate = push("health-gate", 0, 1, restarts);
                gates.push(push("approval", 0, 2, vec![gate]));
            }
        }
        steps
    }

    fn first_pages(steps: &[ChangeStep]) -> Layout<'_> {
        let mut layout = Layout::default();
        for wave in Wave::split(steps) {
            layout.add_band(&wave, &wave.lanes[..wave.lanes.len().min(wave.page_size())]);
        }
        layout
    }

    #[test]
    fn boxes_follow_their_predecessors_and_do_not_overlap() {
        let steps = update(4);
        let layout = first_pages(&steps);
        assert_eq!((layout.nodes.len(), layout.bands.len()), (steps.len(), 2));
        for node in layout.nodes.values() {
            let mut earlier = node.step.after.iter().map(|id| &layout.nodes[id]);
            assert!(earlier.all(|other| (other.band, other.x) < (node.band, node.x)));
            let overlaps = |other: &&Node| other.x == node.x && other.y.abs_diff(node.y) < BOX_HEIGHT;
            assert_eq!(layout.nodes.values().filter(overlaps).count(), 1);
            let (top, bottom) = layout.bands[node.band];
            assert!(top < node.y && node.y + BOX_HEIGHT < bottom);
        }
    }

    #[test]
    fn implied_edges_are_left_out() {
        let steps = update(2);
        let layout = first_pages(&steps);
        let edges = [7, 8, 13].map(|id| layout.nodes[&id].edges.clone());
        assert_eq!(edges, [vec![6], vec![7], vec![9, 10, 11, 12]]);
    }

    #[test]
    fn a_large_wave_shows_the_shards_in_progress() {
        let mut steps = update(2000);
        let running = steps.iter().position(|step| step.shard == 1500).expect("a step");
        steps[running].set_step_state(StepState::Running);
        let layout = first_pages(&steps);
        assert_eq!(layout.nodes.len(), 6 * (1 + PAGE_SHARDS) + 2);
        assert!(layout.nodes.contains_key(&steps[running].id));
    }
}
