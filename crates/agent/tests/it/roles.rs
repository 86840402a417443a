//! Tests of role probes and role hooks. The file `state` stands for the database: hooks write it, and the
//! probe prints it.

use std::fs;

use proto::v1::RoleAction::{RoleDemote, RoleFence, RoleFollow, RoleObserve, RolePromote};
use proto::v1::{RoleAction, RoleStatus, Roles};

use crate::groups::{Member, wait_for_task};
use crate::host::{TestHost, is_alive, shell};

/// Returns a hook that records its run and sets the state.
fn hook(state: &str) -> String {
    format!("echo $HOLDFAST_HOOK $HOLDFAST_TERM >> runs; echo {state} > next; mv next state")
}

fn member() -> Member {
    let mut member = Member::new(&[
        ("fence", &hook("role=none position=7")),
        ("promote", &hook("role=primary")),
        (
            "follow",
            &hook("role=replica upstream=$PRIMARY_HOST:$PRIMARY_PORT"),
        ),
    ]);
    member.group.roles = Some(Roles {
        probe: shell("cat state 2> /dev/null || echo role=none"),
        period_ms: 100,
        timeout_ms: 30_000,
        ..Roles::default()
    });
    member
}

fn set_state(host: &TestHost, state: &str) {
    let dir = host.work_dir(1);
    fs::write(dir.join("replacement"), state).expect("written");
    fs::rename(dir.join("replacement"), dir.join("state")).expect("renamed");
}

async fn wait_for_role(host: &TestHost, what: &str, holds: impl Fn(&RoleStatus) -> bool) -> RoleStatus {
    let status = host
        .wait_for(1, what, |status| status.role.as_ref().is_some_and(&holds))
        .await;
    status.role.expect("has a role")
}

fn assign(host: &TestHost, member: &mut Member, term: u64, action: RoleAction) {
    member.group.round += 1;
    member.group.term = term;
    member.group.action = action.into();
    member.send(host);
}

/// Assigns an action and waits until it is confirmed.
async fn establish(host: &TestHost, member: &mut Member, term: u64, action: RoleAction) -> RoleStatus {
    assign(host, member, term, action);
    let expected = (term, member.group.round, action);
    wait_for_role(host, &format!("{expected:?} is confirmed"), |role| {
        (role.term, role.round, role.action()) == expected
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_are_established_and_maintained() {
    let host = TestHost::start().await;
    let mut member = member();
    member.set_hook(
        "switchover",
        "echo switchover $MEMBER_NAME >> runs; echo too slow; exit 1",
    );
    assert_eq!(establish(&host, &mut member, 0, RoleObserve).await.role, "none");
    assert_eq!(
        establish(&host, &mut member, 1, RolePromote).await.role,
        "primary"
    );
    set_state(&host, "role=none");
    host.read_lines(1, "runs", 2).await;
    establish(&host, &mut member, 1, RolePromote).await;
    member.group.candidate = 2;
    assert_eq!(establish(&host, &mut member, 2, RoleDemote).await.position, 7);
    host.wait_for(1, "the failure is shown", |status| {
        status.hook_error.contains("too slow")
    })
    .await;
    assert!(establish(&host, &mut member, 2, RoleFollow).await.linked);
    member.primary = 3;
    establish(&host, &mut member, 2, RoleFollow).await;
    assert_eq!(host.read(1, "state").await, "role=replica upstream=127.0.0.1:3\n");
    let expected = "promote 1\npromote 1\nswitchover db-2-2\nfence 2\nfollow 2\nfollow 2\n";
    assert_eq!(host.read(1, "runs").await, expected);
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_agent_repeats_only_a_fence() {
    let mut host = TestHost::start().await;
    let mut member = member();
    for (term, action) in [(1, RolePromote), (2, RoleFence), (3, RoleFollow)] {
        establish(&host, &mut member, term, action).await;
        host.stop_agent().await;
        host.controller.restart().await;
        host.start_agent();
        wait_for_role(&host, "it is confirmed again", |role| {
            (role.term, role.action()) == (term, action)
        })
        .await;
    }
    member.incarnation = 2;
    establish(&host, &mut member, 3, RoleFollow).await;
    assert_eq!(
        host.read(1, "runs").await,
        "promote 1\nfence 2\nfence 2\nfollow 3\nfollow 3\n"
    );
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_agent_finishes_a_switchover() {
    let mut host = TestHost::start().await;
    let mut member = member();
    establish(&host, &mut member, 1, RoleDemote).await;
    host.request_stop();
    establish(&host, &mut member, 1, RoleFollow).await;
    host.stop_agent().await;
    assert_eq!(host.read(1, "runs").await, "fence 1\nfollow 1\n");
    host.start_agent();
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_is_reported_only_once_older_hooks_are_gone() {
    let mut host = TestHost::start().await;
    host.use_crashing_agent().await;
    let mut member = member();
    let detach = "setsid sh -c 'echo $$ >> pids; exec sleep 60' > /dev/null 2>&1 &";
    member.set_hook("promote", &format!("{detach} echo $$ >> pids; exec sleep 60"));
    let survivors = "for pid in $(cat pids); do grep -sv ') [ZX] ' /proc/$pid/stat; done >> survivors";
    member.set_hook("fence", &format!("{survivors}; {}", hook("role=none")));
    assign(&host, &mut member, 1, RolePromote);
    let pids = host.read_lines(1, "pids", 2).await;
    host.stop_agent().await;
    assert!(pids.lines().all(is_alive), "the hook outlives its agent");
    assign(&host, &mut member, 2, RoleFence);
    host.start_agent();
    establish(&host, &mut member, 2, RoleFence).await;
    assert!(!pids.lines().any(is_alive));

    // The same holds for a hook that is cancelled.
    let count = host.read(1, "pids").await.lines().count();
    assign(&host, &mut member, 3, RolePromote);
    host.read_lines(1, "pids", count + 2).await;
    establish(&host, &mut member, 4, RoleFence).await;
    assert_eq!(
        fs::read_to_string(host.work_dir(1).join("survivors")).expect("read"),
        ""
    );
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn role_takes_precedence_over_a_task() {
    let host = TestHost::start().await;
    let mut member = member();
    member.set_hook(
        "shard_add",
        "echo task $HOLDFAST_TERM >> runs; [ $HOLDFAST_TERM = 2 ] || exec sleep 60",
    );
    member.set_task(1, "shard_add");
    establish(&host, &mut member, 1, RolePromote).await;
    host.read_lines(1, "runs", 2).await;
    set_state(&host, "role=primary epoch=5");
    wait_for_role(&host, "probing continues during the task", |role| role.epoch == 5).await;
    establish(&host, &mut member, 2, RoleFence).await;
    assert_eq!(
        wait_for_task(&host, "it is repeated", |task| task.done)
            .await
            .failures,
        0
    );
    assert_eq!(host.read(1, "runs").await, "promote 1\ntask 1\nfence 2\ntask 2\n");
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_probes_and_hooks_are_shown_and_block_nothing_else() {
    let host = TestHost::start().await;
    let mut member = member();
    member.group.roles.as_mut().expect("has roles").failover_after_ms = 200;
    member.set_hook("bootstrap", "true");
    member.set_hook("promote", "exec sleep 60");
    member.group.hooks.get_mut("promote").expect("defined").timeout_ms = 50;
    establish(&host, &mut member, 0, RoleObserve).await;
    set_state(&host, "role=primary position=7");
    wait_for_role(&host, "it has started", |role| role.role == "primary").await;
    set_state(&host, "LOADING");
    wait_for_role(&host, "it is unresponsive", |role| {
        role.unresponsive && role.role.is_empty()
    })
    .await;
    host.wait_for(1, "the output is shown", |status| {
        status.hook_error.contains("LOADING")
    })
    .await;
    member.set_task(1, "bootstrap");
    member.send(&host);
    wait_for_task(&host, "the task runs", |task| task.done).await;
    assign(&host, &mut member, 1, RolePromote);
    host.wait_for(1, "the timeout is shown", |status| {
        status.hook_error.contains("hook promote failed")
    })
    .await;
    establish(&host, &mut member, 2, RoleFence).await;
    host.wait_for(1, "the errors are cleared", |status| status.hook_error.is_empty())
        .await;
    host.delete_service().await;
}
