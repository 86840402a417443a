//! The state transitions of a snapshot job. Every replica rejects any other transition at apply time.

/// The state of a snapshot job.
///
/// ```text
/// running --> publishing --> done      (a job without a set skips publishing)
///    |            |
///    +--> failed <+
///    +--> cancelled
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum JobState {
    /// Some partitions have no result yet.
    Running = 0,
    /// All partitions with a quorum are snapshotted and the parts are final. The meta leader is publishing the set.
    Publishing = 1,
    /// Everything is in the repository.
    Done = 2,
    /// A partition failed permanently, or publishing failed. The job may have published a partial set.
    Failed = 3,
    /// The job was cancelled.
    Cancelled = 4,
}

/// An event that changes a job's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEvent {
    /// The last part finished, and all parts succeeded, apart from those that a partial set may lack.
    AllTaken {
        /// Whether the snapshots are to be published as a set.
        with_set: bool,
    },
    /// The last part finished, and at least one part failed.
    SomeFailed,
    /// The set was published.
    Published,
    /// The set was published, but lacks some partitions.
    PublishedPartially,
    /// Publishing the set failed.
    NotPublished,
    /// Cancellation was requested.
    Cancelled,
}

impl JobState {
    /// Returns the next state, or `None` if the event is not allowed in this state.
    pub fn after(self, event: JobEvent) -> Option<JobState> {
        match (self, event) {
            (JobState::Running, JobEvent::AllTaken { with_set: true }) => Some(JobState::Publishing),
            (JobState::Running, JobEvent::AllTaken { with_set: false }) => Some(JobState::Done),
            (JobState::Running, JobEvent::SomeFailed) => Some(JobState::Failed),
            (JobState::Running, JobEvent::Cancelled) => Some(JobState::Cancelled),
            (JobState::Publishing, JobEvent::Published) => Some(JobState::Done),
            (JobState::Publishing, JobEvent::PublishedPartially | JobEvent::NotPublished) => {
                Some(JobState::Failed)
            }
            (
                JobState::Running,
                JobEvent::Published | JobEvent::PublishedPartially | JobEvent::NotPublished,
            ) => None,
            (
                JobState::Publishing,
                JobEvent::AllTaken { .. } | JobEvent::SomeFailed | JobEvent::Cancelled,
            ) => None,
            (JobState::Done | JobState::Failed | JobState::Cancelled, _) => None,
        }
    }

    /// Whether the state is final.
    pub fn is_terminal(self) -> bool {
        match self {
            JobState::Running | JobState::Publishing => false,
            JobState::Done | JobState::Failed | JobState::Cancelled => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [JobState; 5] = [
        JobState::Running,
        JobState::Publishing,
        JobState::Done,
        JobState::Failed,
        JobState::Cancelled,
    ];

    #[test]
    fn only_terminal_states_have_no_transitions() {
        let all = [
            JobEvent::AllTaken { with_set: true },
            JobEvent::AllTaken { with_set: false },
            JobEvent::SomeFailed,
            JobEvent::Published,
            JobEvent::PublishedPartially,
            JobEvent::NotPublished,
            JobEvent::Cancelled,
        ];
        for state in STATES {
            let next: Vec<JobState> = all.iter().filter_map(|event| state.after(*event)).collect();
            assert_eq!(next.is_empty(), state.is_terminal(), "{state:?}");
            assert!(
                next.iter().all(|next| *next > state),
                "{state:?} goes back: {next:?}"
            );
        }
        let publishing = JobState::Publishing;
        assert_eq!(
            publishing.after(JobEvent::Cancelled),
            None,
            "the set may already be published"
        );
    }
}
