//! Enums for the states that the API sends only as strings. Each message has a method with the name of the field.

/// Defines an enum, and for each `Message.field` a method that decodes the field.
macro_rules! state {
    (
        $(#[$about:meta])* $kind:ident in $($message:ident.$field:ident),+ {
            $($(#[$meaning:meta])* $value:ident = $name:literal,)+
        }
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $kind {
            /// The field is empty, or has a value that a newer version has added.
            Unspecified,
            $($(#[$meaning])* $value,)+
        }

        impl $kind {
            /// The value with this name, or `Unspecified` if there is none.
            pub fn from_name(name: &str) -> $kind {
                match name {
                    $($name => $kind::$value,)+
                    _ => $kind::Unspecified,
                }
            }
        }

        $(impl super::$message {
            /// Decodes the field of this name.
            pub fn $field(&self) -> $kind {
                $kind::from_name(&self.$field)
            }
        })+
    };
}

state! {
    /// The membership state of a node.
    NodeState in Node.state {
        /// It may hold replicas.
        Active = "active",
        /// Its replicas are moving to other nodes.
        Draining = "draining",
        /// It has left the cluster.
        Removed = "removed",
    }
}

state! {
    /// The state of a node in a failure detector.
    Liveness in Node.detector {
        /// It responds.
        Alive = "alive",
        /// It is unreachable, but possibly running.
        Silent = "silent",
        /// Its process is known to have exited.
        Dead = "dead",
    }
}

state! {
    /// The role of a replica in its partition.
    RaftRole in Replica.role {
        /// It is the leader.
        Leader = "leader",
        /// It is a voter, but not the leader.
        Follower = "follower",
        /// It receives the log, but does not vote.
        Learner = "learner",
        /// Its node did not report it.
        Absent = "absent",
    }
}

state! {
    /// The state of a snapshot job, or of its task for one partition.
    SnapshotState in SnapshotJob.state, SnapshotTask.state {
        /// The task has not started.
        Waiting = "waiting",
        /// It is in progress.
        Running = "running",
        /// All tasks of the job are done, and the set is being written.
        Publishing = "publishing",
        /// It has succeeded.
        Done = "done",
        /// It has failed.
        Failed = "failed",
        /// It was cancelled.
        Cancelled = "cancelled",
    }
}

state! {
    /// The result of verifying the snapshot of one partition.
    Integrity in VerifiedSnapshot.state {
        /// All checksums and the state hash match.
        Whole = "whole",
        /// All checksums match, but it was not opened.
        Hashed = "hashed",
        /// The sampled checksums match.
        Sampled = "sampled",
        /// Data is corrupt or missing.
        Damaged = "damaged",
        /// Another error prevented the check.
        Unread = "unread",
    }
}

state! {
    /// The stage of the restore of a namespace.
    RestoreState in NamespaceRestore.state {
        /// The set was selected.
        Found = "found",
        /// The snapshot is being downloaded.
        Fetching = "fetching",
        /// The keys are being written.
        Filling = "filling",
        /// It is complete.
        Done = "done",
    }
}

state! {
    /// The role of an instance in its group.
    InstanceRole in Instance.role, Endpoint.role {
        /// It accepts writes.
        Primary = "primary",
        /// It follows the primary.
        Replica = "replica",
    }
}

state! {
    /// The state of a volume.
    VolumeState in Volume.state {
        /// An instance uses it.
        Attached = "attached",
        /// It is kept without an instance.
        Retained = "retained",
        /// It is being erased.
        Released = "released",
    }
}

state! {
    /// The stage of a group in its lifecycle.
    GroupStage in GroupInfo.stage {
        /// It is starting with its service.
        Bootstrapping = "bootstrapping",
        /// It is being added to a running service.
        Adding = "adding",
        /// It is part of the service.
        Active = "active",
        /// It is being removed.
        Removing = "removing",
        /// It has been removed.
        Removed = "removed",
    }
}

state! {
    /// The state of the primary role in a group.
    RolePhase in GroupInfo.role_phase {
        /// The primary accepts writes.
        Serving = "serving",
        /// A failover is in progress.
        Fencing = "fencing",
        /// A switchover is in progress.
        Demoting = "demoting",
        /// The new primary has yet to confirm its role.
        Promoting = "promoting",
        /// There is no primary, or the group has no roles.
        Vacant = "vacant",
    }
}

state! {
    /// How an audited request ended.
    AuditOutcome in AuditEntry.outcome {
        /// It succeeded.
        Succeeded = "ok",
        /// It was denied.
        Denied = "denied",
        /// It failed.
        Failed = "failed",
        /// It is in flight, has timed out or was cancelled.
        Unknown = "unknown",
    }
}

state! {
    /// Whether the hosts of a site are reachable.
    SiteState in SiteInfo.state {
        /// All are reachable.
        Ready = "ready",
        /// Some are unreachable.
        Degraded = "degraded",
        /// Too many of its hosts are unreachable, so its instances are not replaced.
        Unreachable = "unreachable",
        /// It has no hosts.
        Empty = "empty",
    }
}
