//! The rules of `holdfast.v1` and of Envoy's endpoint discovery.

use proto::v1;

use super::{Demand, Rule, applications, cluster, entities, sites};
use crate::grants::Requirement;
use crate::permission::Resource::{
    Access, Audit, Backups, Cluster, Hosts, Jobs, Logs, Secrets, Services, Snapshots,
};
use crate::permission::Verb::{Apply, Delete, Operate, Read, Report, Restore, Use, Write};
use crate::permission::{Permission, Resource, Verb};

pub(super) fn on_service(
    verb: Verb,
    resource: Resource,
    namespace: &str,
    name: &str,
    detail: &str,
) -> Demand {
    Demand::needs(
        Permission::on(verb, resource, namespace, name),
        format!("service {name}{detail}"),
    )
}

/// The demand of a listing, in which an empty namespace means all of them.
pub(super) fn on_all_services(namespace: &str) -> Demand {
    let permission = match namespace {
        "" => Permission::everywhere(Read, Services),
        namespace => Permission::within(Read, Services, namespace),
    };
    Demand::needs(permission, String::new())
}

/// The rule of a method whose request names a service. The optional closure adds details for the audit log.
macro_rules! service {
    ($method:literal, $request:ident, $verb:ident $resource:ident) => {
        Rule::by_request($method, |request: v1::$request| {
            on_service($verb, $resource, &request.namespace, &request.name, "")
        })
    };
    ($method:literal, $request:ident, $verb:ident $resource:ident, |$field:ident| $($detail:tt)*) => {
        Rule::by_request($method, |$field: v1::$request| {
            on_service($verb, $resource, &$field.namespace, &$field.name, &format!($($detail)*))
        })
        .audited()
    };
}

/// The rule of a change that needs a cluster-wide permission, with a closure that describes it.
macro_rules! change {
    ($method:literal, $request:ident, $verb:ident $resource:ident, |$field:ident| $($target:tt)*) => {
        Rule::global($method, $verb, $resource).audited_as(|$field: v1::$request| Demand::about(format!($($target)*)))
    };
}

pub(super) use {change, service};

pub(super) fn reads(resource: Resource, methods: &[&'static str]) -> Vec<Rule> {
    methods
        .iter()
        .map(|method| Rule::global(method, Read, resource))
        .collect()
}

/// The permission on a backup named `NAMESPACE/SERVICE/ID`.
fn on_backup(verb: Verb, backup: &str) -> Permission {
    match backup.split('/').collect::<Vec<_>>()[..] {
        [namespace, service, _] => Permission::on(verb, Backups, namespace, service),
        _ => Permission::everywhere(verb, Backups),
    }
}

/// A specification can read secrets and a backup and run a task, so applying it needs the permissions for those too.
pub(super) fn apply(request: v1::ApplyServiceRequest) -> Demand {
    let mut demand = on_service(Apply, Services, &request.namespace, &request.name, "");
    let mut specs: Vec<&v1::Spec> = request.spec.iter().collect();
    let mut permissions = std::collections::BTreeSet::new();
    while let Some(spec) = specs.pop() {
        specs.extend(
            spec.components
                .iter()
                .filter_map(|component| component.spec.as_ref()),
        );
        let secrets = spec.launch.iter().flat_map(|launch| &launch.secrets);
        permissions
            .extend(secrets.map(|secret| Permission::on(Use, Secrets, &request.namespace, &secret.name)));
        let certificates = spec.traffic.iter().map(|traffic| &traffic.certificate);
        for secret in certificates.filter(|name| !name.is_empty()) {
            permissions.insert(Permission::on(Use, Secrets, &request.namespace, secret));
        }
        if !spec.before_update.is_empty() {
            permissions.insert(Permission::on(
                Operate,
                Services,
                &request.namespace,
                &spec.before_update,
            ));
        }
        if !spec.restore_from.is_empty() {
            permissions.insert(on_backup(Restore, &spec.restore_from));
        }
    }
    demand
        .requirements
        .extend(permissions.into_iter().map(Requirement::Permission));
    demand.unaudited_if(request.dry_run)
}

fn service_rules() -> Vec<Rule> {
    vec![
        Rule::by_request("Apply", apply).audited(),
        service!("Get", ServiceRequest, Read Services),
        service!("Watch", ServiceRequest, Read Services).long_lived(),
        Rule::by_request("List", |r: v1::ListServicesRequest| on_all_services(&r.namespace)),
        Rule::by_request("Want", |r: v1::WantServiceRequest| {
            let verb = if r.desired() == v1::Desired::Deleted {
                Delete
            } else {
                Operate
            };
            let detail = format!(" to {}", v1::name(r.desired().as_str_name()));
            on_service(verb, Services, &r.namespace, &r.name, &detail)
        })
        .audited(),
        service!("Scale", ScaleServiceRequest, Operate Services,
            |r| " to {} instances", r.instances.map_or("its own number of".to_owned(), |count| count.to_string())),
        service!("Rollback", RollbackServiceRequest, Operate Services, |r| " to version {}", r.version),
        service!("Restart", RestartServiceRequest, Operate Services).audited(),
        service!("ReportLoad", ReportLoadRequest, Report Services),
        service!("ClaimOwner", ClaimOwnerRequest, Operate Services),
        service!("Step", StepRequest, Operate Services),
        service!("PutAutoscalerState", PutAutoscalerStateRequest, Operate Services),
    ]
}

fn groups() -> Vec<Rule> {
    let on_group = |r: v1::GroupRequest| {
        on_service(
            Operate,
            Services,
            &r.namespace,
            &r.name,
            &format!(", group {}/{}", r.component, r.shard),
        )
    };
    vec![
        service!("Topology", ServiceRequest, Read Services),
        Rule::by_request("Switchover", move |r: v1::SwitchoverRequest| {
            on_group(r.group.unwrap_or_default())
        })
        .audited(),
        Rule::by_request("SkipHook", on_group).audited(),
        service!("SetMaintenance", MaintenanceRequest, Operate Services, |r| ", maintenance = {}", r.enabled),
        Rule::by_request("WatchEndpoints", |r: v1::WatchGroupEndpointsRequest| {
            let service = r.service.unwrap_or_default();
            on_service(Read, Services, &service.namespace, &service.name, "")
        })
        .long_lived(),
    ]
}

/// The services whose requests count against a namespace's rate limit.
fn workloads() -> [(&'static str, Vec<Rule>); 9] {
    let instances = vec![
        service!("Want", WantInstanceRequest, Operate Services,
            |r| ", instance {} to {}", r.instance, v1::name(r.wish().as_str_name())),
        service!("Remove", RemoveInstanceRequest, Operate Services, |r| ", instance {}", r.instance),
        service!("ReadLog", ReadLogRequest, Read Logs),
    ];
    let operations = vec![
        service!("Begin", BeginOperationRequest, Operate Services),
        service!("Advance", AdvanceOperationRequest, Operate Services),
        service!("Complete", EndOperationRequest, Operate Services),
        service!("Fail", EndOperationRequest, Operate Services),
        service!("Cancel", OperationRequest, Operate Services, |r| ", operation {}", r.operation),
        service!("Get", OperationRequest, Read Services),
        service!("List", ServiceRequest, Read Services),
    ];
    let jobs = vec![
        service!("Submit", SubmitJobRequest, Write Jobs),
        service!("Claim", ClaimJobRequest, Write Jobs),
        service!("Tell", TellJobRequest, Write Jobs),
        service!("Cancel", JobRequest, Write Jobs, |r| ", job {}", r.job),
        service!("Get", JobRequest, Read Jobs),
        service!("List", ServiceRequest, Read Jobs),
    ];
    let volumes = vec![
        Rule::by_request("List", |r: v1::ServiceRequest| match r.name.as_str() {
            "" => on_all_services(&r.namespace),
            name => on_service(Read, Services, &r.namespace, name, ""),
        }),
        service!("Attach", VolumeRequest, Operate Services, |r| ", volume {}", r.volume),
        service!("Delete", VolumeRequest, Delete Services, |r| ", volume {}", r.volume),
    ];
    let endpoints = service!("Watch", WatchEndpointsRequest, Read Services).long_lived();
    let promote = service!("Promote", ServiceRequest, Operate Services).audited();
    [
        ("holdfast.v1.Services", service_rules()),
        ("holdfast.v1.Instances", instances),
        ("holdfast.v1.Operations", operations),
        ("holdfast.v1.Jobs", jobs),
        ("holdfast.v1.Volumes", volumes),
        ("holdfast.v1.Endpoints", vec![endpoints]),
        ("holdfast.v1.Rollouts", vec![promote]),
        ("holdfast.v1.Groups", groups()),
        ("holdfast.v1.Entities", entities::callers()),
    ]
}

fn agents() -> Vec<Rule> {
    let attach = |first: v1::FromHost| {
        let name = match first.what {
            Some(v1::from_host::What::Hello(hello)) => hello.name,
            _ => String::new(),
        };
        Demand {
            requirements: vec![Requirement::AnyRole, Requirement::Host(name.clone())],
            ..Demand::about(format!("host {name}"))
        }
    };
    vec![
        Rule::by_request("Attach", attach).long_lived(),
        Rule::global("List", Read, Hosts),
        change!("SetLeaving", SetHostLeavingRequest, Operate Hosts, |r| "host {}, draining = {}", r.host, r.leaving),
        change!("Remove", HostRequest, Delete Hosts, |r| "host {}", r.host),
        change!("ReleaseOrphan", ReleaseOrphanRequest, Delete Hosts,
            |r| "host {}, key space {}, erase = {}", r.host, r.space, r.erase),
    ]
}

fn backups() -> Vec<Rule> {
    let whole = |verb, backup: &str| Demand::needs(on_backup(verb, backup), format!("backup {backup}"));
    let part = move |verb, r: v1::BackupPartRequest| Demand {
        requirements: vec![Requirement::PermissionOrAgent(on_backup(verb, &r.backup))],
        ..whole(verb, &r.backup)
    };
    vec![
        service!("Create", ServiceRequest, Write Backups).audited(),
        service!("Drill", ServiceRequest, Write Backups).audited(),
        Rule::by_request("List", |r: v1::ServiceRequest| match r.name.as_str() {
            "" => Demand::needs(Permission::within(Read, Backups, &r.namespace), String::new()),
            name => on_service(Read, Backups, &r.namespace, name, ""),
        }),
        Rule::by_request("Get", move |r: v1::BackupRequest| whole(Read, &r.backup)),
        Rule::by_request("Restore", move |r: v1::RestoreBackupRequest| {
            let mut names = r.backup.split('/');
            let namespace = names.next().unwrap_or_default();
            let service = Permission::on(Apply, Services, namespace, names.next().unwrap_or_default());
            let mut demand = whole(Restore, &r.backup);
            demand.requirements.push(Requirement::Permission(service));
            demand
        })
        .audited(),
        Rule::by_request("Delete", move |r: v1::BackupRequest| whole(Delete, &r.backup)).audited(),
        Rule::by_request("Upload", move |r: v1::UploadBackupRequest| {
            let mut request = r.part.unwrap_or_default();
            if let Some(file) = r.archive_file {
                request.backup = format!("{}/{}/archive", file.namespace, file.service);
            }
            part(Write, request)
        })
        .long_lived(),
        Rule::by_request("Download", move |r| part(Restore, r))
            .audited()
            .long_lived(),
    ]
}

fn schedule(request: v1::SetSnapshotScheduleRequest) -> Demand {
    let schedule = request.schedule.unwrap_or_default();
    let target = match (request.remove, schedule.paused) {
        (true, _) => "remove the schedule".to_owned(),
        (false, true) => "pause the schedule".to_owned(),
        (false, false) => format!(
            "schedule every {} ms, keep the last {} and {} ms",
            schedule.interval_ms, schedule.keep_last, schedule.keep_ms
        ),
    };
    Demand {
        namespace: schedule.namespace,
        ..Demand::about(target)
    }
}

fn snapshots() -> Vec<Rule> {
    let mut rules = reads(
        Snapshots,
        &[
            "ListJobs",
            "ListSets",
            "ListRestorableTimes",
            "GetSet",
            "ListSchedules",
            "GetLimits",
        ],
    );
    let restore = |r: v1::RestoreNamespaceRequest| {
        let demand = Demand::about(if r.in_place {
            format!("namespace {} in place", r.namespace)
        } else {
            format!("namespace {} as {}", r.namespace, r.new_name)
        });
        let namespace = if r.new_name.is_empty() {
            r.namespace
        } else {
            r.new_name
        };
        Demand { namespace, ..demand }.unaudited_if(r.dry_run)
    };
    let import = |r: v1::ImportNamespaceRequest| {
        let is_chunk = matches!(r.step, Some(v1::import_namespace_request::Step::Chunk(_)));
        let demand = Demand::about(format!("namespace {}", r.namespace));
        Demand {
            namespace: r.namespace,
            ..demand
        }
        .unaudited_if(is_chunk)
    };
    rules.extend([
        Rule::global("WatchJob", Read, Snapshots).long_lived(),
        Rule::global("Verify", Write, Snapshots).long_lived(),
        Rule::global("Create", Write, Snapshots).audited().with_progress(),
        change!("CancelJob", SnapshotJobRequest, Write Snapshots, |r| "job {}", r.job),
        // Unpinning, retention and pruning can all delete snapshots.
        change!("PinSet", PinSnapshotSetRequest, Delete Snapshots, |r| "set {}, pinned = {}", r.set, r.pinned),
        Rule::global("SetSchedule", Delete, Snapshots).audited_as(schedule),
        Rule::global("Prune", Delete, Snapshots)
            .audited_as(|r: v1::PruneSnapshotsRequest| Demand::default().unaudited_if(r.dry_run))
            .long_lived(),
        change!("SetLimits", SetSnapshotLimitsRequest, Write Snapshots, |r| "concurrency {}", r.limits.unwrap_or_default().at_once),
        Rule::global("RestoreNamespace", Restore, Snapshots).audited_as(restore).long_lived(),
        Rule::global("ImportNamespace", Restore, Snapshots).audited_as(import),
        Rule::global("RecoverPartition", Restore, Snapshots).audited_as(|r: v1::RecoverPartitionRequest| {
            Demand::about(format!("partition {}", r.partition)).unaudited_if(r.dry_run)
        }),
    ]);
    rules
}

fn statistics() -> Vec<Rule> {
    vec![
        Rule::global("GetRequestHistory", Read, Cluster),
        Rule::global("GetSnapshotActivity", Read, Snapshots),
    ]
}

fn describe_rules(rules: &[v1::AccessRule]) -> String {
    let describe = |rule: &v1::AccessRule| {
        let lists = [
            ("", &rule.verbs),
            (" ", &rule.resources),
            (" on ", &rule.names),
            (" in ", &rule.namespaces),
        ];
        let given = lists.into_iter().filter(|(_, list)| !list.is_empty());
        given
            .map(|(prefix, list)| format!("{prefix}{}", list.join(",")))
            .collect::<String>()
    };
    rules.iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn access() -> Vec<Rule> {
    let binding = |r: v1::RoleBinding| Demand {
        target: format!("role {} for {}", r.role, r.subject),
        namespace: r.namespace,
        ..Demand::default()
    };
    vec![
        Rule::open("WhoAmI"),
        Rule::open("CanI"),
        Rule::global("GetPolicy", Read, Access),
        change!("SetEnabled", SetAccessEnabledRequest, Write Access, |r| "enabled = {}", r.enabled),
        change!("PutRole", AccessRole, Write Access, |r| "role {}: {}", r.name, describe_rules(&r.rules)),
        change!("DeleteRole", DeleteAccessRoleRequest, Write Access, |r| "role {}", r.name),
        Rule::global("Bind", Write, Access).audited_as(binding),
        Rule::global("Unbind", Write, Access).audited_as(binding),
        change!("CreateToken", CreateTokenRequest, Write Access,
            |r| "token {}, role {:?}, namespace {:?}", r.name, r.role, r.namespace),
        // A caller may pass a complete token by mistake. Only its start, with the id, is recorded.
        change!("RevokeToken", RevokeTokenRequest, Write Access, |r| "token {:.20}", r.token),
        change!("SetRevoked", SetRevokedRequest, Write Access, |r| "{}, revoked = {}", r.subject, r.revoked),
        Rule::by_request("SetRateLimit", |r: v1::RateLimit| {
            cluster::on_namespace(
                Write,
                &r.namespace,
                &format!(", {} requests per second", r.requests_per_second),
            )
        })
        .audited(),
    ]
}

fn certificates() -> Vec<Rule> {
    // Their callers have no valid certificate yet, and a controller must be renewed without a current policy.
    vec![
        change!("CreateJoinToken", CreateJoinTokenRequest, Write Access, |r| "{} {}, hosts {:?}", r.kind, r.name, r.hosts),
        change!("CreateHostToken", CreateHostTokenRequest, Write Access, |r| "roles {:?}, name {:?}, {} uses", r.roles, r.name, r.uses),
        change!("IssueForNamespace", NamespaceCertificateRequest, Write Access, |r| "namespace {:.128}", r.namespace),
        Rule::public("Join"),
        Rule::public("JoinHost"),
        Rule::public("Renew"),
    ]
}

fn secrets() -> Vec<Rule> {
    let on_secret = |verb, namespace: &str, name: &str| {
        Demand::needs(
            Permission::on(verb, Secrets, namespace, name),
            format!("secret {name}"),
        )
    };
    vec![
        Rule::by_request("Set", move |r: v1::SetSecretRequest| {
            on_secret(Write, &r.namespace, &r.name)
        })
        .audited(),
        Rule::by_request("Delete", move |r: v1::DeleteSecretRequest| {
            on_secret(Delete, &r.namespace, &r.name)
        })
        .audited(),
        Rule::by_request("List", |r: v1::ListSecretsRequest| {
            Demand::needs(Permission::within(Read, Secrets, &r.namespace), String::new())
        }),
        Rule::global("Reencrypt", Write, Secrets).audited(),
        // The handler checks that the instance is assigned to the host.
        Rule::by_request("Resolve", |r: v1::ResolveSecretsRequest| Demand {
            requirements: vec![Requirement::AnyRole, Requirement::Host(r.host)],
            target: format!("service {}, instance {}", r.name, r.instance),
            namespace: r.namespace,
            is_unaudited: false,
        }),
    ]
}

pub(super) fn services() -> impl Iterator<Item = (&'static str, Vec<Rule>)> {
    let limited = workloads().into_iter().chain(sites::workloads());
    let limited = limited.map(|(service, rules)| {
        let rules = rules.into_iter().map(|rule| Rule {
            is_rate_limited: true,
            ..rule
        });
        (service, rules.collect())
    });
    // The handler requires `read services` for each cluster that Envoy subscribes to.
    let envoy = Rule::requiring("StreamEndpoints", Requirement::AnyRole).long_lived();
    limited
        .chain(sites::services())
        .chain(applications::services())
        .chain([
            ("holdfast.v1.Cluster", cluster::rules()),
            ("holdfast.v1.Diagnostics", reads(Cluster, &["DescribeNode"])),
            ("holdfast.v1.Statistics", statistics()),
            ("holdfast.v1.Agents", agents()),
            ("holdfast.v1.Backups", backups()),
            ("holdfast.v1.EntityStore", entities::members()),
            ("holdfast.v1.Snapshots", snapshots()),
            ("holdfast.v1.Access", access()),
            ("holdfast.v1.Certificates", certificates()),
            ("holdfast.v1.Secrets", secrets()),
            ("holdfast.v1.Audit", reads(Audit, &["List"])),
            ("envoy.service.endpoint.v3.EndpointDiscoveryService", vec![envoy]),
        ])
}
