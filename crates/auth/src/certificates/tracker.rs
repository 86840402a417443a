//! Remembers the certificates that processes have reported to this node, for `status` and the metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_tls::Certificate;
use node::{Core, Hooks, MetricsPage};
use parking_lot::Mutex;
use proto::peer::{CertificateReport, NodeReport, StatusAsk};
use types::NodeId;

use super::Issuer;

pub(super) const CONTROLLER: &str = "controller";
/// Number of missed reports after which a process is forgotten.
const MISSED_POLLS: u64 = 3;
/// Maximum number of certificates that a node remembers.
const MAX_TRACKED: usize = 8192;
/// Maximum number of expiring certificates that are listed as problems.
const MAX_PROBLEMS: usize = 20;

/// The interval at which a process reports its certificate. Several reports fall between its renewal and its notice.
pub fn poll_interval(certificate: &Certificate) -> Duration {
    Duration::from_millis((certificate.lifetime_ms() / 30).clamp(1000, 60_000))
}

/// The latest certificate of each name and family, with the monotonic time at which it is forgotten.
#[derive(Default)]
pub(crate) struct Tracker(Mutex<BTreeMap<(String, u64), (Certificate, u64)>>);

impl Tracker {
    pub(super) fn record(&self, certificate: &Certificate, now_ms: u64) {
        let mut all = self.0.lock();
        if all.len() >= MAX_TRACKED {
            all.retain(|_, (_, until_ms)| *until_ms > now_ms);
        }
        let key = (certificate.common_name.clone(), certificate.family());
        if all.len() < MAX_TRACKED || all.contains_key(&key) {
            let until_ms = now_ms + MISSED_POLLS * poll_interval(certificate).as_millis() as u64;
            all.insert(key, (certificate.clone(), until_ms));
        }
    }

    fn certificates(&self, core: &Core) -> Vec<Certificate> {
        let now_ms = core.env().clock.now_ms();
        let mut all = self.0.lock();
        all.retain(|_, (_, until_ms)| *until_ms > now_ms);
        all.values().map(|(certificate, _)| certificate.clone()).collect()
    }

    /// Leaves out the controllers, which report their own certificates.
    fn of_clients(&self, core: &Core) -> Vec<Certificate> {
        let mut certificates = self.certificates(core);
        certificates.retain(|certificate| !certificate.is_controller(&core.tls().config().peer_names));
        certificates
    }

    pub(crate) fn collect(&self, core: &Core, page: &mut MetricsPage) {
        // Of several certificates with one name, the one that expires first is shown.
        let mut certificates = self.of_clients(core);
        certificates.sort_by(|a, b| (&a.common_name, a.not_after_ms).cmp(&(&b.common_name, b.not_after_ms)));
        certificates.dedup_by(|a, b| a.common_name == b.common_name);
        let name = "holdfast_tls_client_certificate_expiry_timestamp_seconds";
        page.describe(
            name,
            "gauge",
            "Unix time at which the certificate of an agent, a load balancer or a webhook expires",
        );
        for certificate in &certificates {
            page.sample(
                name,
                &[("name", &certificate.common_name)],
                (certificate.not_after_ms / 1000) as f64,
            );
        }
        let name = "holdfast_tls_client_certificate_notice_timestamp_seconds";
        page.describe(
            name,
            "gauge",
            "Unix time from which the expiry of that certificate needs attention",
        );
        for certificate in &certificates {
            page.sample(
                name,
                &[("name", &certificate.common_name)],
                (certificate.notice_ms() / 1000) as f64,
            );
        }
    }
}

fn to_report(kind: &str, certificate: Certificate) -> CertificateReport {
    CertificateReport {
        kind: kind.to_owned(),
        family: certificate.family(),
        name: certificate.common_name,
        serial: certificate.serial,
        issuer: certificate.issuer,
        not_before_ms: certificate.not_before_ms,
        not_after_ms: certificate.not_after_ms,
    }
}

pub(super) fn from_report(report: &CertificateReport) -> Certificate {
    Certificate {
        common_name: report.name.clone(),
        subject: format!("CN={}", report.name),
        serial: report.serial.clone(),
        not_before_ms: report.not_before_ms,
        not_after_ms: report.not_after_ms,
        ..Certificate::default()
    }
}

pub(crate) struct CertificateHooks {
    pub(crate) core: Weak<Core>,
    pub(crate) tracker: Arc<Tracker>,
}

impl Hooks for CertificateHooks {
    fn report_details(&self, request: &StatusAsk, report: &mut NodeReport) {
        let core = self.core.upgrade().filter(|_| request.certificates);
        let Some((core, files)) = core.as_ref().and_then(|core| Some((core, core.tls().files()?))) else {
            return;
        };
        report
            .certificates
            .extend(files.certificate().map(|own| to_report(CONTROLLER, own)));
        for certificate in self.tracker.of_clients(core) {
            let is_agent = certificate.organizations.iter().any(|group| group == pki::AGENTS);
            report
                .certificates
                .push(to_report(if is_agent { "agent" } else { "client" }, certificate));
        }
        match Issuer::load(core.tls().config(), files) {
            Ok(Some(issuer)) => {
                let all = files
                    .certificate()
                    .into_iter()
                    .chain(self.tracker.certificates(core));
                let superseded = all.filter(|certificate| issuer.supersedes(certificate));
                report
                    .tls_problems
                    .extend(superseded.take(MAX_PROBLEMS).map(|certificate| {
                    format!(
                        "the certificate of {} is from another CA than tls.ca_key, and is yet to be renewed",
                        certificate.common_name
                    )
                }));
            }
            Ok(None) => {}
            Err(error) => report
                .tls_problems
                .push(format!("cannot issue certificates: {error}")),
        }
    }

    fn problems(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<String> {
        let wall_ms = self.core.upgrade().map_or(0, |core| core.raft().time_ms());
        let certificates = node::report::certificates(reports).into_iter();
        // Each node reports the expiry of its own.
        let of_clients = certificates.filter(|certificate| certificate.kind != CONTROLLER);
        let problems = of_clients.filter_map(|certificate| {
            let problem = node::tls::expiry_problem(&from_report(certificate), wall_ms)?;
            Some(format!("{} {}: {problem}", certificate.kind, certificate.name))
        });
        problems.take(MAX_PROBLEMS).collect()
    }
}
