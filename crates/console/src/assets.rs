//! The style sheet, the script and the icon, which are embedded in the binary.

use axum::Router;
use axum::http::header;
use axum::routing::get;

const STYLE: &str = concat!(
    include_str!("../assets/console.css"),
    include_str!("../assets/cluster.css"),
    include_str!("../assets/services.css"),
    include_str!("../assets/fleet.css"),
);

pub(crate) fn routes() -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(header::CONTENT_TYPE, kind)], text) })
    };
    let script = include_str!("../assets/console.js");
    let icon = include_str!("../assets/icon.svg");
    Router::new()
        .route(
            "/console/assets/console.css",
            file("text/css; charset=utf-8", STYLE),
        )
        .route(
            "/console/assets/console.js",
            file("text/javascript; charset=utf-8", script),
        )
        .route("/console/assets/icon.svg", file("image/svg+xml", icon))
}
