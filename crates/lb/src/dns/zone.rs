//! The names in a service's DNS zone, and their records.
//!
//! ```text
//! [_PORT._tcp.][ROLE.][shard-N.][COMPONENT.]ZONE    the ready instances that match
//! [_PORT._tcp.]COMPONENT-SHARD-ORDINAL.ZONE         one instance, also while it drains
//! [_PORT._tcp.]instance-ID.ZONE                     one instance of a service without components
//! ```
//!
//! A name whose group exists but has no matching instance, as during a failover, gets an empty answer.
//! NXDOMAIN would tell a resolver that nothing exists below that name either (RFC 8020).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use holdfast_client::{ServiceName, v1};
use tokio::time::timeout;

use crate::groups::{Groups, Member};
use crate::proxy::Proxy;

/// How long resolvers may cache a record, or the absence of one.
const TTL_SECONDS: u32 = 1;
/// Maximum number of instances in one response. A TCP message has space for about 700.
const MAX_INSTANCES: usize = 500;
/// Time limit for resolving an instance's host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The DNS zone of one service.
pub struct Zone {
    origin: Name,
    proxy: Arc<Proxy>,
}

/// An instance's port.
struct Target<'a> {
    endpoint: &'a v1::Endpoint,
    host: &'a str,
    port: u16,
}

impl Zone {
    /// Fails if the service's name cannot be part of a domain name.
    pub fn new(service: &ServiceName, proxy: Arc<Proxy>) -> Result<Zone, String> {
        let text = format!("{}.{}.holdfast", service.name, service.namespace);
        let origin = Name::from_labels(text.split('.').map(str::as_bytes))
            .map_err(|error| format!("{text} is not a valid domain name: {error}"))?;
        Ok(Zone { origin, proxy })
    }

    pub fn origin(&self) -> &Name {
        &self.origin
    }

    /// Counts a response.
    pub fn record_response(&self, code: ResponseCode) {
        self.proxy.metrics.record_dns_response(match code {
            ResponseCode::NoError => "NOERROR",
            ResponseCode::NXDomain => "NXDOMAIN",
            ResponseCode::Refused => "REFUSED",
            ResponseCode::ServFail => "SERVFAIL",
            _ => "other",
        });
    }

    /// Adds the records for `query` to `response`, and returns the response code.
    pub async fn answer(&self, query: &Query, response: &mut Message) -> ResponseCode {
        if !self.origin.zone_of(&query.name)
            || !matches!(query.query_class, DNSClass::IN | DNSClass::ANY)
            || matches!(query.query_type, RecordType::AXFR | RecordType::IXFR)
        {
            return ResponseCode::Refused;
        }
        let revision = self.proxy.table.borrow().revision;
        if revision == 0 {
            return ResponseCode::ServFail;
        }
        let depth = query.name.iter().len() - self.origin.iter().len();
        let lower_case = |label| String::from_utf8_lossy(label).to_ascii_lowercase();
        let labels: Vec<String> = query.name.iter().take(depth).map(lower_case).collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let code = match self.add_records(query, &labels, response).await {
            Ok(()) => ResponseCode::NoError,
            Err(ResponseCode::ServFail) => return ResponseCode::ServFail,
            Err(code) => code,
        };
        response.metadata.authoritative = true;
        if depth == 0 && query.query_type == RecordType::SOA {
            response.add_answer(self.soa(revision));
        } else if response.answers.is_empty() {
            // It limits how long a negative answer is cached (RFC 2308).
            response.add_authority(self.soa(revision));
        }
        code
    }

    async fn add_records(
        &self,
        query: &Query,
        labels: &[&str],
        response: &mut Message,
    ) -> Result<(), ResponseCode> {
        let (port, scope) = match labels {
            ["_tcp", scope @ ..] => {
                return select(&self.proxy.groups, scope)
                    .map(drop)
                    .ok_or(ResponseCode::NXDomain);
            }
            [port, "_tcp", scope @ ..] => {
                (Some(port.strip_prefix('_').ok_or(ResponseCode::NXDomain)?), scope)
            }
            scope => (None, scope),
        };
        let members = select(&self.proxy.groups, scope).ok_or(ResponseCode::NXDomain)?;
        let mut targets: Vec<Target> = members
            .iter()
            .filter_map(|endpoint| target(&endpoint.endpoint, port))
            .collect();
        if targets.is_empty() && !members.is_empty() {
            return Err(ResponseCode::NXDomain);
        }
        // Most clients use the first record.
        let first = self.proxy.env.rng.next_u64().checked_rem(targets.len() as u64);
        targets.rotate_left(first.unwrap_or(0) as usize);
        targets.truncate(MAX_INSTANCES);
        match query.query_type {
            RecordType::SRV => self.add_srv_records(&query.name, &targets, response).await,
            kind @ (RecordType::A | RecordType::AAAA | RecordType::ANY) if port.is_none() => {
                let hosts = resolve(&targets).await;
                if !hosts.is_empty() && hosts.values().all(Vec::is_empty) {
                    return Err(ResponseCode::ServFail);
                }
                let mut added = BTreeSet::new();
                let addresses = targets.iter().flat_map(|target| &hosts[target.host]);
                let records = addresses
                    .filter(|ip| added.insert(**ip))
                    .map(|ip| address_record(&query.name, *ip));
                response.add_answers(
                    records.filter(|record| kind == RecordType::ANY || kind == record.record_type()),
                );
            }
            _ => {}
        }
        Ok(())
    }

    async fn add_srv_records(&self, name: &Name, targets: &[Target<'_>], response: &mut Message) {
        let hosts = resolve(targets).await;
        for Target { endpoint, host, port } in targets {
            let Ok(instance) = self.origin.prepend_label(instance_label(endpoint).as_bytes()) else {
                continue;
            };
            response.add_additionals(hosts[host].iter().map(|ip| address_record(&instance, *ip)));
            let data = RData::SRV(SRV::new(0, endpoint.weight as u16, *port, instance));
            response.add_answer(Record::from_rdata(name.clone(), TTL_SECONDS, data));
        }
    }

    fn soa(&self, revision: i64) -> Record {
        // There are no secondary servers, so the three timers are unused.
        let soa = SOA::new(
            self.origin.clone(),
            Name::root(),
            revision as u32,
            1,
            1,
            1,
            TTL_SECONDS,
        );
        Record::from_rdata(self.origin.clone(), TTL_SECONDS, RData::SOA(soa))
    }
}

/// Returns the instances that the labels before the zone select, or `None` if there is no such name. A
/// component's name takes precedence over any other meaning of a label.
fn select(groups: &Groups, mut labels: &[&str]) -> Option<Vec<Arc<Member>>> {
    let component = labels.last().copied().filter(|name| groups.has_component(name));
    if let (None, [label]) = (component, labels)
        && let Some(members) = select_instance(groups, label)
    {
        return Some(members);
    }
    if component.is_some() {
        labels.split_off_last();
    }
    let shard = labels
        .last()
        .and_then(|label| number(label.strip_prefix("shard-")?));
    if shard.is_some() {
        labels.split_off_last();
    }
    let role = match labels {
        [] => "",
        [role @ ("primary" | "replica")] => role,
        _ => return None,
    };
    // The zone itself exists even without instances.
    let members = groups.select(component, shard);
    let mut members = members.or_else(|| (component.is_none() && shard.is_none()).then(Vec::new))?;
    members.retain(|member| member.serves(role));
    let shares = v1::Endpoint::shares_with_unknown(members.iter().map(|member| member.endpoint.unknown));
    members.retain(|member| shares || !member.endpoint.unknown);
    Some(members)
}

fn select_instance(groups: &Groups, label: &str) -> Option<Vec<Arc<Member>>> {
    let (group, _) = label.rsplit_once('-')?;
    let (component, shard) = match group.rsplit_once('-') {
        Some((component, shard)) => (component, number(shard)?),
        None => ("", 0),
    };
    let mut members = groups.select(Some(component), Some(shard))?;
    members.retain(|member| instance_label(&member.endpoint) == label);
    // A replacement has the same name as the instance that is draining.
    if members.iter().any(|member| !member.endpoint.draining) {
        members.retain(|member| !member.endpoint.draining);
    }
    (!members.is_empty()).then_some(members)
}

fn instance_label(endpoint: &v1::Endpoint) -> String {
    match endpoint.component.as_str() {
        "" => format!("instance-{}", endpoint.instance),
        component => format!("{component}-{}-{}", endpoint.shard, endpoint.ordinal),
    }
}

/// Parses a number without a sign or leading zeros.
fn number(text: &str) -> Option<u32> {
    text.parse()
        .ok()
        .filter(|number: &u32| number.to_string() == text)
}

/// Returns the named port of an endpoint, or its default port.
fn target<'a>(endpoint: &'a v1::Endpoint, port: Option<&str>) -> Option<Target<'a>> {
    let address = match port {
        Some(port) => {
            endpoint
                .addresses
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(port))?
                .1
        }
        None => &endpoint.address,
    };
    let (host, port) = address.rsplit_once(':')?;
    Some(Target {
        endpoint,
        host: host.trim_start_matches('[').trim_end_matches(']'),
        port: port.parse().ok()?,
    })
}

/// Returns the IP addresses of each target's host. An agent may advertise a host name instead of an address.
async fn resolve<'a>(targets: &[Target<'a>]) -> BTreeMap<&'a str, Vec<IpAddr>> {
    let mut hosts: BTreeMap<&str, Vec<IpAddr>> =
        targets.iter().map(|target| (target.host, Vec::new())).collect();
    for (host, addresses) in &mut hosts {
        // An IP address is only parsed.
        match timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((*host, 0))).await {
            Ok(Ok(found)) => addresses.extend(found.map(|address| address.ip())),
            Ok(Err(error)) => tracing::debug!(host, %error, "failed to resolve an instance's host"),
            Err(_) => tracing::debug!(host, "timed out resolving an instance's host"),
        }
    }
    hosts
}

fn address_record(name: &Name, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Record::from_rdata(name.clone(), TTL_SECONDS, data)
}
