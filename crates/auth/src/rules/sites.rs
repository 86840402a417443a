//! The rules of sites, scheduling, change plans and the guard.

use proto::v1;

use super::native::{apply, change, on_all_services, on_service, service};
use super::{Demand, Rule};
use crate::grants::Requirement;
use crate::permission::Resource::{Access, Guard, Hosts, Services};
use crate::permission::Verb::{Delete, Operate, Read, Write};
use crate::permission::{Permission, namespace_or_default};

fn sites() -> Vec<Rule> {
    vec![
        Rule::global("List", Read, Hosts),
        // Its labels decide which instances, and so which secrets, its hosts receive.
        change!("Put", PutSiteRequest, Write Hosts, |r| "site {}, weight {}, capacity {}", r.name, r.weight, r.capacity),
        change!("SetDraining", SetSiteDrainingRequest, Operate Hosts, |r| "site {}, draining = {}", r.name, r.draining),
        change!("Remove", RemoveSiteRequest, Delete Hosts, |r| "site {}", r.name),
        // A namespace's own administrator must not widen them.
        change!("SetAllowances", NamespaceAllowances, Write Access,
            |r| "namespace {}, {:?}", r.namespace, r.allowances.clone().unwrap_or_default()),
        Rule::by_request("GetAllowances", |r: v1::GetAllowancesRequest| {
            Demand::needs(Permission::within(Read, Services, &r.namespace), String::new())
        }),
    ]
}

fn rebalance(request: v1::RebalanceRequest) -> Demand {
    let verb = if request.dry_run { Read } else { Operate };
    let demand = match request.name.as_str() {
        "" => Demand::needs(
            Permission::within(verb, Services, &request.namespace),
            "all services".to_owned(),
        ),
        name => on_service(verb, Services, &request.namespace, name, ""),
    };
    demand.unaudited_if(request.dry_run)
}

/// The response names hosts, and the services of all namespaces.
fn capacity(_: v1::CapacityRequest) -> Demand {
    let mut demand = on_all_services("");
    let hosts = Permission::everywhere(Read, Hosts);
    demand.requirements.push(Requirement::Permission(hosts));
    demand
}

/// The preview of a specification needs what its dry run needs.
fn preview(request: v1::PreviewChangeRequest) -> Demand {
    let mut demand = on_service(Read, Services, &request.namespace, &request.name, "");
    if request.spec.is_some() {
        let dry_run = apply(v1::ApplyServiceRequest {
            namespace: request.namespace,
            name: request.name,
            spec: request.spec,
            ..v1::ApplyServiceRequest::default()
        });
        demand.requirements.extend(dry_run.requirements);
    }
    demand
}

fn changes() -> Vec<Rule> {
    let control = |method| {
        let describe = |r: v1::ChangeRequest| {
            let detail = match r.id {
                0 => String::new(),
                id => format!(", plan {id}"),
            };
            on_service(Operate, Services, &r.namespace, &r.name, &detail)
        };
        Rule::by_request(method, describe).audited()
    };
    let mut rules = vec![
        Rule::by_request("Preview", preview),
        Rule::by_request("List", |r: v1::ServiceRequest| match r.name.as_str() {
            "" => on_all_services(&r.namespace),
            name => on_service(Read, Services, &r.namespace, name, ""),
        }),
        service!("Get", ChangeRequest, Read Services),
    ];
    rules.extend(["Pause", "Resume", "Approve", "Abort"].map(control));
    rules
}

/// The handler checks the instance's host and audits its decision, so that an admission does not wait for the meta
/// partition. The rate limit does not apply, because it would make the webhook fail closed.
fn admit(request: v1::AdmitRequest) -> Demand {
    let any_host = Permission::everywhere(Write, Hosts);
    Demand {
        requirements: vec![Requirement::PermissionOrAgent(any_host)],
        namespace: namespace_or_default(&request.namespace).to_owned(),
        target: format!(
            "service {}, {} instance {} for kubernetes:{}",
            request.name, request.action, request.instance, request.user
        ),
        is_unaudited: true,
    }
}

/// A service's policies are among its records, so reading them needs only `read services`.
fn guard() -> Vec<Rule> {
    vec![
        change!("PutPolicy", GuardPolicy, Write Guard, |r| "policy {}", r.name),
        change!("DeletePolicy", DeleteGuardPolicyRequest, Write Guard, |r| "policy {}", r.name),
        Rule::global("ListPolicies", Read, Guard),
        service!("Status", ServiceRequest, Read Services),
        service!("Check", GuardCheckRequest, Read Services),
        Rule::by_request("Admit", admit),
        service!("Reset", ServiceRequest, Operate Guard).audited(),
        service!("RequestOverride", RequestOverrideRequest, Operate Services, |r| ", override for {}{}: {}",
            if r.subject.is_empty() { "the caller" } else { &r.subject },
            if r.lifts_budgets { " that lifts the budgets" } else { "" },
            r.reason),
        service!("ApproveOverride", OverrideRequest, Operate Guard, |r| ", override {}", r.id),
        service!("RevokeOverride", OverrideRequest, Operate Services, |r| ", override {}", r.id),
    ]
}

/// The services whose requests count against a namespace's rate limit.
pub(super) fn workloads() -> [(&'static str, Vec<Rule>); 2] {
    let scheduling = vec![
        service!("Explain", ExplainRequest, Read Services),
        Rule::by_request("Rebalance", rebalance).audited(),
        Rule::by_request("Capacity", capacity),
    ];
    [
        ("holdfast.v1.Scheduling", scheduling),
        ("holdfast.v1.Changes", changes()),
    ]
}

/// The other services.
pub(super) fn services() -> [(&'static str, Vec<Rule>); 2] {
    [("holdfast.v1.Sites", sites()), ("holdfast.v1.Guard", guard())]
}
