//! The pages and actions, one module for each section of the navigation.

mod audit;
mod changes;
pub(crate) mod cluster;
mod entities;
mod escape;
mod hosts;
mod keys;
mod overview;
mod services;
mod snapshots;
mod visible;

use axum::Router;
use axum::routing::get;
use tonic::Status;

use crate::page::Page;

pub(crate) fn routes() -> Router {
    let not_found = || async { Page::from(Status::not_found("The console has no such page.")) };
    Router::new()
        .merge(overview::routes())
        .merge(cluster::routes())
        .merge(snapshots::routes())
        .merge(services::routes())
        .merge(changes::routes())
        .merge(hosts::routes())
        .merge(entities::routes())
        .merge(keys::routes())
        .merge(audit::routes())
        .route("/console/{*unknown}", get(not_found))
}
