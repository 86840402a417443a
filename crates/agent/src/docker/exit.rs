//! Says how a container has ended.

use bollard::models::ContainerState;

use crate::exec::limits;
use crate::exec::record::StartRecord;

/// The exit status of a container whose program received SIGKILL.
const KILLED: i64 = 128 + 9;
/// The exit status that the engine invents for a container that it finds dead when it starts.
const UNOBSERVED: i64 = 255;

/// Returns the text for `holdfast.driver.v1.Process.text`. `boot_id` is the host's present one.
pub fn describe(state: &ContainerState, record: &StartRecord, boot_id: &str) -> String {
    let has_rebooted = !record.boot_id.is_empty() && record.boot_id != boot_id;
    match (
        state.exit_code.unwrap_or(-1),
        state.oom_killed == Some(true),
        record.memory_limit,
    ) {
        (UNOBSERVED, ..) if has_rebooted => {
            "exit status unknown: the host crashed or lost power while the container ran".to_owned()
        }
        (_, true, 0) => "out of memory".to_owned(),
        (_, true, limit) => limits::out_of_memory(limit),
        // The engine misses an out-of-memory kill if it learns of the exit first.
        (KILLED, false, limit @ 1..) => format!("killed, possibly {}", limits::out_of_memory(limit)),
        (code, ..) => format!("exit status: {code}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_invented_status_after_a_reboot_is_unknown() {
        let text = |code, started_in: &str| {
            let state = ContainerState {
                exit_code: Some(code),
                ..ContainerState::default()
            };
            let record = StartRecord {
                boot_id: started_in.to_owned(),
                ..StartRecord::default()
            };
            describe(&state, &record, "now")
        };
        assert!(text(255, "earlier").starts_with("exit status unknown: the host"));
        assert_eq!(text(0, "earlier"), "exit status: 0");
        assert_eq!(text(255, "now"), "exit status: 255");
        assert_eq!(text(255, ""), "exit status: 255");
    }
}
