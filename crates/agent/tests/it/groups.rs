//! Tests of a group member's topology, files and tasks, and the fixture that the tests of roles share.

use std::fs;

use proto::v1::ProcessState::{ProcessNotStarted, ProcessRunning};
use proto::v1::to_host::What;
use proto::v1::{
    FileTemplate, GroupAssignment, GroupView, Hook, HookTask, HostOrders, Order, Peer, TaskStatus,
};

use crate::host::{SPACE, TestHost, is_alive, message, order, shell};

/// The assignment of instance 1. Its peers 2 and 3 are only addresses, to which nothing connects.
pub struct Member {
    pub group: GroupAssignment,
    pub primary: u64,
    pub incarnation: u64,
    pub script: &'static str,
    generation: u64,
}

impl Member {
    pub fn new(hooks: &[(&str, &str)]) -> Member {
        let mut member = Member {
            group: GroupAssignment {
                component: "db".into(),
                shard: 2,
                shards: 3,
                ..GroupAssignment::default()
            },
            primary: 2,
            incarnation: 1,
            script: "exec sleep 60",
            generation: 0,
        };
        hooks
            .iter()
            .for_each(|(name, script)| member.set_hook(name, script));
        member
    }

    pub fn set_hook(&mut self, name: &str, script: &str) {
        let hook = Hook {
            command: shell(script),
            ..Hook::default()
        };
        self.group.hooks.insert(name.to_owned(), hook);
    }

    pub fn set_task(&mut self, id: u64, hook: &str) {
        self.group.task = Some(HookTask {
            id,
            hook: hook.to_owned(),
            member: 3,
            ..HookTask::default()
        });
    }

    fn set_file(&mut self, name: &str, template: &str, restart: bool) {
        let template = template.to_owned();
        self.group
            .files
            .insert(name.to_owned(), FileTemplate { template, restart });
    }

    pub fn send(&mut self, host: &TestHost) {
        let peer = |instance| Peer {
            tls: false,
            host_id: instance,
            instance,
            ordinal: instance as u32,
            addresses: [("http".to_owned(), format!("127.0.0.1:{instance}"))].into(),
        };
        let view = GroupView {
            changing_primary: false,
            component: "db".into(),
            shard: 2,
            primary: self.primary,
            peers: vec![peer(2), peer(3)],
            default_port: "http".into(),
        };
        let order = Order {
            group: Some(self.group.clone()),
            ..order(1, self.incarnation, self.script)
        };
        self.generation += 1;
        let message = HostOrders {
            groups: vec![view],
            ..message(self.generation, vec![order])
        };
        host.controller.send(SPACE, What::Orders(message));
    }
}

pub async fn wait_for_task(host: &TestHost, what: &str, holds: impl Fn(&TaskStatus) -> bool) -> TaskStatus {
    let status = host
        .wait_for(1, what, |status| status.task.as_ref().is_some_and(&holds))
        .await;
    status.task.expect("has a task")
}

#[tokio::test(flavor = "multi_thread")]
async fn process_starts_with_its_topology_and_files() {
    let host = TestHost::start().await;
    let mut member = Member::new(&[]);
    member.script = "echo $HOLDFAST_NAME $HOLDFAST_SHARDS $HOLDFAST_PEERS $PRIMARY_PORT \
        $(cat $HOLDFAST_FILES/conf) > seen
        cp $HOLDFAST_TOPOLOGY topology; echo > done; exec sleep 60";
    member.set_file("conf", "{{ peers[0].nmae }}", false);
    member.send(&host);
    let status = host.wait(1, (1, ProcessNotStarted, false)).await;
    assert!(
        status.text.contains("conf") && status.text.contains("undefined"),
        "{}",
        status.text
    );
    member.set_file(
        "conf",
        "{% for peer in peers %}{{ peer.name }},{% endfor %}",
        false,
    );
    member.incarnation = 2;
    member.send(&host);
    host.read(1, "done").await;
    assert_eq!(
        host.read(1, "seen").await,
        "db-2-1 3 127.0.0.1:2,127.0.0.1:3 2 db-2-1,db-2-2,db-2-3,\n"
    );
    let topology = fs::read(host.work_dir(1).join("topology")).expect("read");
    let topology: serde_json::Value = serde_json::from_slice(&topology).expect("JSON");
    assert_eq!(topology["components"]["db"][0]["primary"]["ports"]["http"], 2);
    assert_eq!(topology["instance"]["id"], 1);
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_files_are_applied_even_after_an_agent_restart() {
    let mut host = TestHost::start().await;
    let mut member = Member::new(&[(
        "reconfigure",
        "test -e allowed && cat $HOLDFAST_FILES/live >> applied",
    )]);
    member.set_file("live", "{{ primary.name }}\n", false);
    member.set_file("fixed", "{{ shards }}", true);
    member.send(&host);
    assert!(!host.wait(1, (1, ProcessRunning, true)).await.needs_restart);
    member.primary = 3;
    member.group.shards = 4;
    member.send(&host);
    let status = host
        .wait_for(1, "the hook fails", |status| {
            status.hook_error.contains("reconfigure")
        })
        .await;
    assert!(status.needs_restart);

    host.stop_agent().await;
    host.controller.restart().await;
    fs::write(host.work_dir(1).join("allowed"), "").expect("written");
    host.start_agent();
    assert!(host.wait(1, (1, ProcessRunning, true)).await.needs_restart);
    assert!(host.read(1, "applied").await.starts_with("db-2-3\n"));

    member.primary = 0;
    member.send(&host);
    host.wait_for(1, "the template fails", |status| {
        status.hook_error.contains("\"live\"")
    })
    .await;
    assert_eq!(host.read(1, "../group/files/live").await, "db-2-3\n");
    member.primary = 2;
    member.incarnation = 2;
    member.send(&host);
    let status = host.wait(1, (2, ProcessRunning, true)).await;
    assert_eq!((status.needs_restart, status.hook_error.as_str()), (false, ""));
    host.delete_service().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_is_retried_until_it_succeeds_and_cancelled_when_replaced() {
    let host = TestHost::start().await;
    let leave = "echo $HOLDFAST_OPERATION $MEMBER_NAME $MEMBER_PORT >> runs
        test -e allowed || { echo busy; exit 1; }";
    let mut member = Member::new(&[
        ("member_leave", leave),
        ("shard_add", "echo $$ > pid; echo 40%; exec sleep 60"),
    ]);
    member.set_task(1, "shard_add");
    member.send(&host);
    wait_for_task(&host, "it shows progress", |task| {
        task.output == "40%" && !task.done
    })
    .await;
    let pid = host.read(1, "pid").await;
    member.set_task(2, "member_leave");
    member.send(&host);
    let task = wait_for_task(&host, "it fails", |task| task.id == 2 && task.failures > 0).await;
    assert!(task.output.contains("busy") && !is_alive(&pid), "{task:?}");
    fs::write(host.work_dir(1).join("allowed"), "").expect("written");
    let task = wait_for_task(&host, "it succeeds", |task| task.done).await;
    let expected = "db-2-member_leave-2 db-2-3 3\n".repeat(task.failures as usize + 1);
    assert_eq!(host.read(1, "runs").await, expected);
    assert!(host.read(1, "../log").await.starts_with("40%\nbusy\n"));
    host.delete_service().await;
}
