//! Builds the hosts' assignments from a service's committed records, and sends them.

mod member;

use std::collections::{BTreeMap, BTreeSet};

use node::KeySpace;
use planner::components::groups_of;
use planner::services::{Assignment, assignment, erased_directories};
use proto::v1;
use service_machine::group::RolePhase;
use service_machine::policy::KUBERNETES_DRIVER;
use service_machine::secret::SecretRef;
use service_machine::spec::Launch;
use service_machine::workload::{Election, hook};
use service_machine::{Group, GroupId, Instance, InstanceState, ServiceRecords, Spec};
use types::workload_tls::{CA_SECRET, IDENTITY_SECRET};

use super::hosts::Hosts;
use super::residents::Residents;
use super::wire::transcode;
use crate::service_name;

/// The variable with an instance's `Launch::tls`.
const TLS_VARIABLE: &str = "HOLDFAST_TLS";

/// The hosts whose assignments have changed. `Some` has the groups, if the change is limited to their orders and views.
pub(super) type ChangedHosts = BTreeMap<u64, Option<BTreeSet<GroupId>>>;

/// The hosts that have an instance or a volume of the service, or that report on it.
pub(super) fn all_hosts(hosts: &Hosts, space: &KeySpace, records: &ServiceRecords) -> ChangedHosts {
    let volumes = records.volumes.iter().map(|volume| volume.id.host);
    let instances = records.instances.iter().map(|instance| instance.host);
    let all = instances.chain(volumes).chain(hosts.hosts_with(space.id.0));
    all.map(|host| (host, None)).collect()
}

/// Sends assignments to the `targets`.
pub(super) fn send(
    hosts: &Hosts,
    space: &KeySpace,
    records: &ServiceRecords,
    residents: &Residents,
    targets: ChangedHosts,
) {
    for (host, groups) in targets {
        let Some(connection) = hosts.connection(host) else {
            continue;
        };
        let groups = groups.as_ref().filter(|_| connection.has_assignment(space.id.0));
        let hello = hosts.hello(host);
        let assigned = match groups.zip(hello.as_ref().filter(|hello| hello.accepts_partial)) {
            Some((groups, hello)) => for_groups(space, records, host, hello, groups),
            None => for_host(space, records, residents, host, hello.as_ref()),
        };
        if assigned.partial {
            connection.send_partial(assigned);
        } else {
            connection.send_assignment(assigned);
        }
    }
}

/// What the assignments of a group's own hosts say about it. Most steps change that for one host or for none, and
/// comparing it is much cheaper than building each host's full assignment.
#[derive(Default)]
pub(super) struct GroupExcerpt {
    view: v1::GroupView,
    is_discoverable: bool,
    /// By host and instance id.
    orders: BTreeMap<(u64, u64), Option<v1::Order>>,
}

impl GroupExcerpt {
    pub(super) fn new(records: &ServiceRecords, id: &GroupId) -> GroupExcerpt {
        let Some(group) = records.groups.get(id) else {
            return GroupExcerpt::default();
        };
        let instances = group.instances.iter().filter_map(|id| records.instance(*id));
        let orders = instances.map(|instance| {
            // No step changes the name of the key space or the kind of a host.
            let order = assignment(records, instance).map(|assigned| order("", records, &assigned, false));
            ((instance.host, instance.id), order)
        });
        GroupExcerpt {
            view: view(records, group),
            is_discoverable: group.is_discoverable(),
            orders: orders.collect(),
        }
    }

    /// How the group appears to those that discover it, if it does.
    pub(super) fn discovered(&self) -> Option<&v1::GroupView> {
        self.is_discoverable.then_some(&self.view)
    }

    /// Whether a partial assignment can turn one into the other: the same instances have orders, and discover the same groups.
    pub(super) fn has_same_entries(&self, other: &GroupExcerpt) -> bool {
        fn discovered(order: &Option<v1::Order>) -> Option<&[String]> {
            Some(&order.as_ref()?.group.as_ref()?.discover)
        }
        self.orders.keys().eq(other.orders.keys())
            && self
                .orders
                .values()
                .map(discovered)
                .eq(other.orders.values().map(discovered))
    }

    /// The hosts for which the two differ.
    pub(super) fn changed_hosts(&self, other: &GroupExcerpt) -> BTreeSet<u64> {
        let has_same_view = self.view == other.view;
        let keys = self.orders.keys().chain(other.orders.keys());
        let changed = keys.filter(|key| !has_same_view || self.orders.get(*key) != other.orders.get(*key));
        changed.map(|(host, _)| *host).collect()
    }
}

/// The hosts of the instances that discover the groups of a component, in any version.
pub(super) fn discovering_hosts(records: &ServiceRecords, component: &String) -> BTreeSet<u64> {
    let versions = records.versions.iter();
    let all = versions.flat_map(|version| &version.spec.components);
    let discovering =
        all.filter(|other| other.after.contains(component) || other.discover.contains(component));
    let names: BTreeSet<&String> = discovering.map(|other| &other.name).collect();
    let groups = names.into_iter().flat_map(|name| groups_of(records, name));
    let instances = groups.flat_map(|group| &group.instances);
    instances
        .filter_map(|id| Some(records.instance(*id)?.host))
        .collect()
}

/// Builds the full assignment of one host.
pub(super) fn for_host(
    space: &KeySpace,
    records: &ServiceRecords,
    residents: &Residents,
    host: u64,
    hello: Option<&v1::HostHello>,
) -> v1::HostOrders {
    let is_kubernetes = hello.is_some_and(|hello| hello.drivers == [KUBERNETES_DRIVER]);
    let (namespace, name) = service_name(space);
    let on_host = residents.on(records, host);
    let assigned: Vec<Assignment> = on_host
        .filter_map(|instance| assignment(records, instance))
        .collect();
    let mut orders: Vec<v1::Order> = assigned
        .iter()
        .map(|assignment| order(&space.name, records, assignment, is_kubernetes))
        .collect();
    if hello.is_none_or(|hello| !hello.backs_up_volumes) {
        // Its agent would start the instance with an empty volume, or write to the archive of the data that was replaced.
        orders.retain(|order| {
            let loads = order
                .volume_task
                .as_ref()
                .is_some_and(|task| task.hook == hook::LOAD);
            let archives_anew = |group: &v1::GroupAssignment| group.archives && group.archive_generation != 0;
            !loads && !order.group.as_ref().is_some_and(archives_anew)
        });
    }
    let groups = || orders.iter().filter_map(|order| order.group.as_ref());
    let discovered: BTreeSet<&String> = groups().flat_map(|group| &group.discover).collect();
    let all = discovered
        .into_iter()
        .flat_map(|name| groups_of(records, name))
        .map(|group| &group.id);
    let own = assigned
        .iter()
        .filter_map(|assignment| Some(&assignment.group?.group.id));
    let visible: BTreeSet<&GroupId> = own.clone().chain(all).collect();
    let is_own = |id: &GroupId| own.clone().any(|own| own == id);
    let visible = visible.into_iter().filter_map(|id| records.groups.get(id));
    v1::HostOrders {
        space: space.id.0,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        fence: Some(fence(records)),
        erase: erased_directories(records, host),
        groups: visible
            .filter(|group| group.is_discoverable() || is_own(&group.id))
            .map(|group| view(records, group))
            .collect(),
        orders,
        partial: false,
        listeners: records
            .spec()
            .filter(|_| is_kubernetes)
            .map(listeners)
            .unwrap_or_default(),
    }
}

/// See `HostOrders.listeners`.
fn listeners(spec: &Spec) -> Vec<v1::Listener> {
    let traffic = spec.published_traffic();
    let mut all: Vec<v1::Listener> = traffic.listeners.iter().map(transcode).collect();
    all.extend(traffic.listen.iter().map(|address| v1::Listener {
        address: address.clone(),
        port: traffic.port.clone(),
        component: traffic.component.clone(),
        ..v1::Listener::default()
    }));
    for listener in all.iter_mut().filter(|listener| listener.port.is_empty()) {
        listener.port = spec.part(&listener.component).map(first_port).unwrap_or_default();
    }
    all
}

/// Builds the part of one host's assignment that concerns these groups.
pub(super) fn for_groups(
    space: &KeySpace,
    records: &ServiceRecords,
    host: u64,
    hello: &v1::HostHello,
    groups: &BTreeSet<GroupId>,
) -> v1::HostOrders {
    let is_kubernetes = hello.drivers == [KUBERNETES_DRIVER];
    let groups = groups.iter().filter_map(|id| records.groups.get(id));
    let instances = groups
        .clone()
        .flat_map(|group| &group.instances)
        .filter_map(|id| records.instance(*id));
    let assigned = instances
        .filter(|instance| instance.host == host)
        .filter_map(|instance| assignment(records, instance));
    v1::HostOrders {
        space: space.id.0,
        fence: Some(fence(records)),
        orders: assigned
            .map(|assignment| order(&space.name, records, &assignment, is_kubernetes))
            .collect(),
        groups: groups.map(|group| view(records, group)).collect(),
        partial: true,
        ..v1::HostOrders::default()
    }
}

fn fence(records: &ServiceRecords) -> v1::Fence {
    v1::Fence {
        restore_epoch: records.service.restore_epoch,
        owner_epoch: records.service.owner.as_ref().map_or(0, |owner| owner.epoch),
        generation: records.service.generation,
    }
}

fn order(
    space_name: &str,
    records: &ServiceRecords,
    assignment: &Assignment<'_>,
    is_kubernetes: bool,
) -> v1::Order {
    let instance = assignment.instance;
    let spec = assignment.spec;
    let mut launch = spec.launch_for(instance.ordinal);
    if launch.resolved_image.is_some() {
        launch.to_mut().settings = launch.pinned_settings();
    }
    if !launch.tls.is_empty() {
        launch.to_mut().secrets = assigned_references(&launch);
        launch
            .to_mut()
            .environment
            .insert(TLS_VARIABLE.to_owned(), spec.launch.tls.clone());
    }
    v1::Order {
        run: instance.run,
        volume_task: volume_task(space_name, records, instance),
        instance: instance.id,
        incarnation: instance.incarnation,
        ordinal: instance.ordinal,
        version: assignment.version.number,
        launch: Some(transcode(&*launch)),
        runs: assignment.should_run,
        restarts: assignment.restarts.map(transcode),
        volume: instance.volume,
        drain_port: match instance.state() {
            InstanceState::Draining if spec.traffic.port.is_empty() => first_port(spec),
            InstanceState::Draining => spec.traffic.port.clone(),
            _ => String::new(),
        },
        group: assignment
            .group
            .map(|group| member::group_assignment(space_name, records, assignment, group)),
        prefetch: records
            .part(instance.prefetch_version, &instance.component)
            .map(|next| v1::Prefetch {
                version: instance.prefetch_version,
                artifacts: next.launch.artifacts.iter().map(transcode).collect(),
                container_settings: next
                    .launch
                    .image()
                    .map(|_| next.launch.pinned_settings())
                    .unwrap_or_default(),
                container: next.launch.container.as_ref().map(transcode),
                registry_secret: next
                    .launch
                    .registry_secret()
                    .map(|secret| secret.name.clone())
                    .unwrap_or_default(),
                ports: next.launch.ports.iter().map(|port| port.name.clone()).collect(),
                user: next.launch.user.clone(),
                limits: next.launch.limits.as_ref().map(transcode),
                refuses_volumes: next.launch.refuses_volumes(),
            }),
        stateful: is_kubernetes && spec.volume.is_some(),
        anti_affinity: if is_kubernetes {
            spec.placement.anti_affinity.clone()
        } else {
            String::new()
        },
    }
}

/// See `Order.volume_task`.
fn volume_task(space_name: &str, records: &ServiceRecords, instance: &Instance) -> Option<v1::HookTask> {
    let (id, name, backup) = match records.volume_to_load(instance) {
        Some(restore) => (restore.first_instance, hook::LOAD, restore.backup.clone()),
        None if instance.component.is_empty() && instance.holds_ordinal() && instance.has_pinned_data() => {
            let backup = records.open_backup()?;
            (backup.id, hook::DUMP, format!("{space_name}/{}", backup.target))
        }
        None => return None,
    };
    Some(v1::HookTask {
        id,
        hook: name.to_owned(),
        backup,
        ..v1::HookTask::default()
    })
}

/// The secrets of a launch, and with TLS the files of its certificate, which an agent treats like secrets that are reloaded.
pub(crate) fn assigned_references(launch: &Launch) -> Vec<SecretRef> {
    let mut references = launch.secrets.clone();
    if !launch.tls.is_empty() {
        let files = [
            ("HOLDFAST_TLS_IDENTITY", IDENTITY_SECRET),
            ("HOLDFAST_TLS_CA", CA_SECRET),
        ];
        references.extend(files.map(|(variable, name)| SecretRef {
            variable: variable.to_owned(),
            name: name.to_owned(),
            file: true,
            reload: true,
            ..SecretRef::default()
        }));
    }
    references
}

fn first_port(spec: &Spec) -> String {
    spec.launch
        .ports
        .first()
        .map(|port| port.name.clone())
        .unwrap_or_default()
}

fn view(records: &ServiceRecords, group: &Group) -> v1::GroupView {
    let replication = &group.replication;
    let spec = records.part(group.version, &group.id.component);
    let instances = group.instances.iter().filter_map(|id| records.instance(*id));
    let started = instances.filter(|instance| !instance.addresses.is_empty());
    let mut peers: Vec<v1::Peer> = started
        .map(|instance| v1::Peer {
            instance: instance.id,
            ordinal: instance.ordinal,
            addresses: instance.addresses.clone(),
            host_id: instance.host,
            tls: records
                .part(instance.version, &instance.component)
                .is_some_and(|part| !part.launch.tls.is_empty()),
        })
        .collect();
    peers.sort_by_key(|peer| (peer.ordinal, peer.instance));
    let elects_itself = spec
        .and_then(|spec| spec.roles.as_ref())
        .is_some_and(|roles| roles.election() == Election::Instances);
    v1::GroupView {
        component: group.id.component.clone(),
        shard: group.id.shard,
        // A group that elects its own primary may need the last one to find it again after a restart.
        primary: match replication.phase() {
            RolePhase::Vacant | RolePhase::Fencing if !elects_itself => 0,
            _ => replication.primary,
        },
        changing_primary: !elects_itself
            && !matches!(replication.phase(), RolePhase::Vacant | RolePhase::Serving),
        peers,
        default_port: spec.map(first_port).unwrap_or_default(),
    }
}
