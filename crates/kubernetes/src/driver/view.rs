//! What the driver reports about a holder. This module is pure.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::DynamicObject;
use proto::driver::{Process, Sandbox, Start, State, Volume};

use super::api::parse_quantity;
use super::manifest::Holder;
use super::record::{self, Phase, Record};
use super::script::ROOT;
use crate::labels;

/// The state of a holder and its Pod at the end of a cycle.
#[derive(Clone, Debug)]
pub struct View {
    pub holder: Holder,
    pub record: Record,
    /// See [`Record::observe`].
    pub problem: String,
    /// Whether the holder's deletion has been requested.
    pub is_deleted: bool,
    pub pod: Option<PodView>,
    /// The size that a claim requests.
    pub bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub struct PodView {
    pub is_scheduled: bool,
    role: String,
    is_ready: bool,
}

impl View {
    pub fn new(
        holder: Holder,
        object: &DynamicObject,
        record: Record,
        problem: String,
        pod: Option<&Pod>,
    ) -> View {
        let storage = object.data["spec"]["resources"]["requests"]["storage"].as_str();
        View {
            holder,
            record,
            problem,
            is_deleted: object.metadata.deletion_timestamp.is_some(),
            bytes: storage.and_then(parse_quantity).unwrap_or_default() as u64,
            pod: pod.map(|pod| PodView {
                is_scheduled: pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some()),
                role: pod.labels().get(labels::ROLE).cloned().unwrap_or_default(),
                is_ready: record::condition(pod, labels::READY)
                    .is_some_and(|condition| condition.status == "True"),
            }),
        }
    }

    /// Returns the start, unless its instance has been forgotten.
    pub fn process(&self) -> Option<Process> {
        let record = &self.record;
        let state = match record.phase {
            Phase::Prepared | Phase::Launched => State::Running,
            Phase::Ended => State::Ended,
            Phase::NotStarted | Phase::Refused => State::NotStarted,
            Phase::Forgotten => return None,
        };
        let binding = record.binding.clone().unwrap_or_default();
        let pod = self.pod.clone().unwrap_or_default();
        Some(Process {
            start: Some(Start {
                space: self.holder.space,
                instance: record.instance,
                number: record.number,
            }),
            state: state.into(),
            text: record.text.clone(),
            idle: None,
            sandbox: Some(Sandbox {
                address: binding.address,
                node: binding.node,
                zone: binding.zone,
                root: ROOT.to_owned(),
                awaits_launch: record.phase == Phase::Prepared,
                refused: record.phase == Phase::Refused,
                problem: self.problem.clone(),
                role: pod.role,
                ready: pod.is_ready,
                evicted: record.evicted,
                volume_deleted: self.is_deleted && self.holder.is_claim,
            }),
        })
    }

    pub fn volume(&self) -> Option<Volume> {
        let Holder { space, id, is_claim } = self.holder;
        is_claim.then_some(Volume {
            space,
            id,
            bytes: self.bytes,
        })
    }
}
