//! Finds out from the kernel's TCP tables whether a draining instance still has connections.

use std::collections::BTreeSet;
use std::fs;

use proto::driver::{Draining, Process};

/// Sets `idle`, where it is unset, for the draining instances that listen in the agent's network namespace.
pub fn fill_idle(processes: &mut [Process], draining: &[Draining]) {
    let mut busy = None;
    for process in processes.iter_mut().filter(|process| process.idle.is_none()) {
        if let Some(draining) = draining.iter().find(|draining| draining.start == process.start) {
            let busy = busy.get_or_insert_with(|| busy_ports("self"));
            process.idle = Some(busy.as_ref().is_some_and(|busy| !busy.contains(&draining.port)));
        }
    }
}

/// Returns the local ports with connections in a process's network namespace, or `None` if that is unknown.
pub fn busy_ports(pid: &str) -> Option<BTreeSet<u32>> {
    let read = |table| fs::read_to_string(format!("/proc/{pid}/net/{table}"));
    // The second table is missing if IPv6 is disabled.
    let tables = read("tcp").ok()? + &read("tcp6").unwrap_or_default();
    Some(parse_busy_ports(&tables))
}

/// Returns the local ports with connections, given the text of `/proc/net/tcp` and `/proc/net/tcp6`.
pub fn parse_busy_ports(tables: &str) -> BTreeSet<u32> {
    tables.lines().filter_map(busy_port).collect()
}

/// Parses `SLOT LOCAL REMOTE STATE QUEUES TIMER RETRANSMITS UID TIMEOUT INODE ...`.
fn busy_port(line: &str) -> Option<u32> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let is_busy = match *fields.get(3)? {
        // ESTABLISHED, SYN_RECV, and CLOSE_WAIT, in which a client may be waiting for its response.
        "01" | "03" | "08" => true,
        // FIN_WAIT1 and LAST_ACK: the end of the response has not been acknowledged.
        "04" | "09" => true,
        // FIN_WAIT2, if a process still holds the socket and can read from it.
        "05" => *fields.get(9)? != "0",
        _ => false,
    };
    let port = u32::from_str_radix(fields[1].rsplit(':').next()?, 16).ok();
    port.filter(|_| is_busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_can_carry_a_request_count() {
        for (state, inode, is_busy) in [
            ("01", 7, true),
            ("08", 7, true),
            ("05", 7, true),
            ("05", 0, false),
            ("06", 0, false),
            ("0A", 7, false),
        ] {
            let line = format!(" 0: 0100007F:1F90 0100007F:A001 {state} 0:0 00:0 0 0 0 {inode} 1");
            assert_eq!(busy_port(&line), is_busy.then_some(8080), "{line}");
        }
    }
}
