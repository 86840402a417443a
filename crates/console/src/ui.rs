//! The components that pages share. `assets/console.css` styles them.

use maud::{Markup, Render, html};
use tonic::Status;

use crate::context::Context;
use crate::format;
use crate::frame::FORM_TOKEN_FIELD;
use crate::link::Link;

/// The meaning of a state. Each has a colour and a symbol, so that colour is never the only signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Neutral,
    Good,
    /// In progress.
    Busy,
    Warn,
    Bad,
}

impl Tone {
    /// The CSS class that sets `--tone` and `--tone-soft`.
    pub(crate) fn class(self) -> &'static str {
        ["neutral", "good", "busy", "warn", "bad"][self as usize]
    }

    pub(crate) fn symbol(self) -> &'static str {
        ["○", "✓", "↻", "▲", "✕"][self as usize]
    }

    /// The symbol, hidden from screen readers because a text follows it.
    pub(crate) fn icon(self) -> Markup {
        html! { span .icon.(self.class()) aria-hidden="true" { (self.symbol()) } }
    }
}

/// A state in a word or two.
pub(crate) fn badge(tone: Tone, text: impl Render) -> Markup {
    html! { span .badge.(tone.class()) { (tone.icon()) (text) } }
}

/// A message across the page.
pub(crate) fn notice(tone: Tone, text: impl Render) -> Markup {
    html! { div .notice.(tone.class()) { (tone.icon()) div { (text) } } }
}

/// A titled part of a page.
pub(crate) fn card(title: impl Render, body: Markup) -> Markup {
    html! { section .card { h2 { (title) } (body) } }
}

/// A headline figure. Put several in a `div.stats`.
pub(crate) fn stat(label: &str, value: impl Render, detail: impl Render) -> Markup {
    html! { div .stat { div .label { (label) } div .value { (value) } div .muted { (detail) } } }
}

/// Names with their values.
pub(crate) fn properties(rows: &[(&str, Markup)]) -> Markup {
    html! { dl .properties { @for (name, value) in rows { dt { (name) } dd { (value) } } } }
}

/// A table around `tr` elements. A heading that starts with `>` is aligned right, for cells of class `number`.
pub(crate) fn table(headings: &[&str], rows: Markup) -> Markup {
    html! {
        div .scroll tabindex="0" {
            table {
                thead { tr {
                    @for heading in headings {
                        th .number[heading.starts_with('>')] scope="col" { (heading.trim_start_matches('>')) }
                    }
                } }
                tbody { (rows) }
            }
        }
    }
}

/// What to show in place of an empty list: what is missing, and how to create it.
pub(crate) fn empty(title: &str, hint: &str) -> Markup {
    html! { div .empty { strong { (title) } p { (prose(hint)) } } }
}

/// What to show in place of a part of a page that could not be loaded.
pub(crate) fn unavailable(what: &str, error: &Status) -> Markup {
    notice(
        Tone::Warn,
        html! { "Cannot load " (what) ": " (prose(error.message())) },
    )
}

/// Text in which backticks mark code, as in the API's messages.
pub(crate) fn prose(text: &str) -> Markup {
    html! {
        @if text.matches('`').count().is_multiple_of(2) {
            @for (index, part) in text.split('`').enumerate() {
                @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
            }
        } @else { (text) }
    }
}

/// A `holdfast` command with these arguments, quoted for a shell.
pub(crate) fn command(arguments: &[impl AsRef<str>]) -> Markup {
    let words = arguments.iter().map(AsRef::as_ref);
    let line = shlex::Quoter::new()
        .allow_nul(true)
        .join(words)
        .unwrap_or_default();
    html! { pre .command { code { "holdfast " (line) } } }
}

/// The command line that the API names as the next step, if there is one.
pub(crate) fn remedy(command: Option<String>) -> Markup {
    html! { @if let Some(command) = command { div { "Next: " code { (command) } } } }
}

/// A bar for the share that is in use, with a text that says the same.
pub(crate) fn meter(tone: Tone, used: f64, total: f64, text: impl Render) -> Markup {
    let share = if total > 0.0 {
        (used / total).clamp(0.0, 1.0)
    } else {
        0.0
    };
    html! {
        span .meter.(tone.class()) {
            svg aria-hidden="true" { rect width=(format!("{:.1}%", share * 100.0)) height="100%" {} }
            span { (text) }
        }
    }
}

/// A past time as its age, with the date as a tooltip. 0 stands for never.
pub(crate) fn time(context: &Context, wall_ms: u64) -> Markup {
    html! {
        @if wall_ms == 0 { "–" } @else {
            span .nowrap title=(format::date(wall_ms)) { (format::age(context.now_ms().saturating_sub(wall_ms))) }
        }
    }
}

/// Links to the views of one object. `current` is the label of the one that is shown.
pub(crate) fn tabs(current: &str, tabs: &[(&str, Link)]) -> Markup {
    html! {
        nav .tabs aria-label="Views" {
            @for (label, link) in tabs {
                a href=(link) aria-current=[(*label == current).then_some("page")] { (label) }
            }
        }
    }
}

/// A button that opens the confirmation of an action. It is omitted if the console is read-only.
pub(crate) fn action(context: &Context, label: &str, link: Link) -> Markup {
    html! { @if context.allows_actions() { a .button.action href=(link) { (label) } } }
}

/// The hidden field that every POST form needs.
pub(crate) fn form_token(context: &Context) -> Markup {
    html! { input type="hidden" name=(FORM_TOKEN_FIELD) value=(context.form_token); }
}

/// A labelled text field of a `form.filters`, filled from the query parameter `name`.
pub(crate) fn filter(context: &Context, label: &str, name: &str) -> Markup {
    html! { label .field { (label) input type="search" name=(name) value=(context.param(name)); } }
}

/// Selects the items of the page that the query parameter `param` numbers, and renders the links to the others.
pub(crate) fn paginate<'a, T>(
    context: &Context,
    param: &str,
    items: &'a [T],
    size: usize,
) -> (&'a [T], Markup) {
    let pages = items.len().div_ceil(size).max(1);
    let page = context.param(param).parse().unwrap_or(1_usize).clamp(1, pages);
    let start = (page - 1) * size;
    let end = items.len().min(page * size);
    let to = |page: usize| {
        context
            .here
            .clone()
            .with(crate::action::DONE, "")
            .with(param, page)
    };
    let links = html! {
        @if pages > 1 {
            nav .pager aria-label="Pages" {
                span .muted { (format::number(start + 1)) "–" (format::number(end)) " of " (format::number(items.len())) }
                @if page > 1 { a .button rel="prev" href=(to(page - 1)) { "Previous" } }
                @if page < pages { a .button rel="next" href=(to(page + 1)) { "Next" } }
            }
        }
    };
    (&items[start..end], links)
}

#[cfg(test)]
mod tests {
    use super::{command, prose};

    #[test]
    fn a_command_is_quoted_for_the_shell_and_escaped_for_html() {
        let html = command(&["host", "drain", "<b>; rm $HOME"]).0;
        assert!(
            html.contains("holdfast host drain '&lt;b&gt;; rm $HOME'"),
            "{html}"
        );
    }

    #[test]
    fn only_paired_backticks_mark_code() {
        assert_eq!(prose("run `a<b` now").0, "run <code>a&lt;b</code> now");
        assert_eq!(prose("a`<b>").0, "a`&lt;b&gt;");
    }
}
