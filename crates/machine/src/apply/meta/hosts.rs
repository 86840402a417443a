//! Host registration. Each agent data directory is one host, and host names are unique.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits;

use super::super::{CommandError, refusal, refusal_with_detail};
use super::Edit;
use crate::outcome::{Allocated, CommandResult, Empty, RefusalKind};
use crate::record::Space;
use crate::record::key::{self, Kind};
use crate::record::meta::{self as records, Host, PutHost, RemoveHost, SetHostLeaving};
use crate::replay::{BOUNDED_RANGES_FORMAT, LARGE_FLEETS_SINCE};

impl Edit<'_, '_> {
    pub(super) fn put_host(&mut self, request: &PutHost) -> Result<CommandResult, CommandError> {
        let requested = &request.host;
        if requested.uid == 0 || records::name_error(&requested.name).is_some() {
            let text =
                "a host has a name of letters, digits, dots, dashes and underscores, and a data directory";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let hosts = records::hosts(&self.context.overlay)?;
        let existing = hosts.iter().find(|host| host.uid == requested.uid);
        let other = hosts
            .iter()
            .find(|host| host.uid != requested.uid && host.name == requested.name);
        if let Some(other) = other {
            if !request.replace {
                let text = format!(
                    "host {} is another one, with a data directory of its own",
                    other.name
                );
                return Err(refusal_with_detail(RefusalKind::AlreadyExists, text, other.id as i64).into());
            }
            self.delete_host(other.id)?;
        }
        let replaces = other.is_some() && self.context.state.format >= BOUNDED_RANGES_FORMAT;
        let limit = if self.cluster.version >= LARGE_FLEETS_SINCE.0 {
            limits::HOSTS
        } else {
            limits::OLDER_HOSTS
        };
        let (id, leaving) = match existing {
            Some(existing) => (existing.id, existing.leaving),
            None if !replaces && hosts.len() >= limit => {
                let text = format!("the cluster has {limit} hosts, the limit");
                return Err(refusal(RefusalKind::LimitReached, text).into());
            }
            None => {
                self.cluster.last_host += 1;
                (self.cluster.last_host, false)
            }
        };
        let host = Host {
            id,
            leaving,
            ..requested.clone()
        };
        if existing != Some(&host) {
            self.put(Kind::Host, id, &host)?;
            self.changed();
        }
        Ok(CommandResult::Allocated(Allocated { id, generation: 0 }))
    }

    fn delete_host(&mut self, id: u64) -> Result<(), CommandError> {
        self.context
            .overlay
            .remove(key::number(Space::PARTITION, Kind::Host, id))?;
        self.changed();
        Ok(())
    }

    pub(super) fn remove_host(&mut self, request: &RemoveHost) -> Result<CommandResult, CommandError> {
        // Idempotent: a retry finds the host already removed.
        if records::host(&self.context.overlay, request.host)?.is_some() {
            self.delete_host(request.host)?;
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn set_host_leaving(
        &mut self,
        request: &SetHostLeaving,
    ) -> Result<CommandResult, CommandError> {
        let Some(mut host) = records::host(&self.context.overlay, request.host)? else {
            let text = format!("there is no host {}", request.host);
            return Err(refusal(RefusalKind::NotFound, text).into());
        };
        if host.leaving != request.leaving {
            host.leaving = request.leaving;
            self.put(Kind::Host, host.id, &host)?;
            self.changed();
        }
        Ok(CommandResult::Empty(Empty {}))
    }
}
