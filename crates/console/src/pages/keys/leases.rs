//! The leases of a namespace, and the keys of one lease. Ids are hexadecimal, as in `etcdctl`.

use axum::extract::Path;
use etcd_client::proto::PbLeaseTimeToLiveResponse;
use maud::{Markup, html};
use tonic::Status;

use super::etcd::Namespace;
use super::{MAX_LIVE_ITEMS, PAGE_KEYS, header, key_link, link, live_if, select_namespace};
use crate::context::Context;
use crate::format;
use crate::page::{Page, PageResult};
use crate::ui::{self, Tone};

/// Number of leases on one page. Each takes a call.
const PAGE_LEASES: usize = 25;

pub(super) fn lease_link(namespace: &Namespace, id: i64) -> Markup {
    let text = format!("{id:016x}");
    html! { @if id == 0 { "–" } @else { a .mono href=(link(namespace, &["leases", &text])) { (text) } } }
}

fn time_to_live(lease: &PbLeaseTimeToLiveResponse) -> Markup {
    let text = format!(
        "{} s of {} s",
        format::number(lease.ttl),
        format::number(lease.granted_ttl)
    );
    ui::meter(Tone::Busy, lease.ttl as f64, lease.granted_ttl as f64, text)
}

pub(super) async fn list_page(context: Context) -> PageResult {
    let (namespace, suggestions) = select_namespace(&context).await?;
    let all = namespace.leases().await?;
    let (ids, pager) = ui::paginate(&context, "page", &all, PAGE_LEASES);
    // Without their keys, of which one lease can have millions.
    let leases = futures::future::try_join_all(ids.iter().map(|id| namespace.lease(*id, false))).await?;
    let rows = html! {
        @for lease in leases.iter().flatten() {
            tr { td { (lease_link(&namespace, lease.id)) } td { (time_to_live(lease)) } }
        }
    };
    let body = html! {
        (header(&context, &namespace, &suggestions, "Leases"))
        section .card {
            @if all.is_empty() { (ui::empty("No leases", "Grant one with `etcdctl lease grant 60`.")) }
            @else { (ui::table(&["Lease", "Time to live"], rows)) (pager) }
        }
    };
    Ok(live_if(all.len() <= MAX_LIVE_ITEMS, Page::new("Keys", body)))
}

pub(super) async fn page(context: Context, Path(id): Path<String>) -> PageResult {
    let namespace = Namespace::new(&context, context.param("namespace"))?;
    let invalid = |_| Status::invalid_argument("A lease ID has up to 16 hexadecimal digits.");
    let id = u64::from_str_radix(&id, 16).map_err(invalid)?.cast_signed();
    let missing = || Status::not_found(format!("Lease {id:016x} does not exist. It may have expired."));
    let lease = namespace.lease(id, true).await?.ok_or_else(missing)?;
    let (keys, pager) = ui::paginate(&context, "page", &lease.keys, PAGE_KEYS);
    let rows = html! { @for key in keys { tr { td .text { (key_link(&namespace, key)) } } } };
    let hint = format!("Attach one with `etcdctl put KEY VALUE --lease={id:x}`.");
    let details = [
        ("Time to live", time_to_live(&lease)),
        ("Keys", html! { (format::number(lease.keys.len())) }),
    ];
    let body = html! {
        (ui::card("Lease", ui::properties(&details)))
        section .card { @if keys.is_empty() { (ui::empty("No keys", &hint)) } @else { (ui::table(&["Key"], rows)) (pager) } }
    };
    let page = Page::new(format!("Lease {id:016x}"), body);
    let page = page.parent(
        format!("Leases of {}", namespace.name),
        link(&namespace, &["leases"]),
    );
    Ok(live_if(lease.keys.len() <= MAX_LIVE_ITEMS, page))
}
