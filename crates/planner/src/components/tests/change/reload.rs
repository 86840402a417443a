//! Changes of files and hooks, which restart nothing.

use service_machine::change::{PlanControl, PlanState};
use service_machine::secret::SecretRef;
use service_machine::workload::{FileTemplate, hook};
use service_machine::{InstanceState, Spec};

use super::{finish, running, until_approval, updated, waved};
use crate::change::tests::{control, last_plan};
use crate::components::tests::world::apply;

fn configured(content: &str, waves: &[&str]) -> Spec {
    let mut spec = waved(1, 3, "first", waves);
    let db = &mut spec.components[0].spec;
    let file = FileTemplate {
        template: content.to_owned(),
        restart: false,
    };
    db.files.insert("db.conf".to_owned(), file);
    db.hooks
        .insert(hook::RECONFIGURE.to_owned(), db.hooks[hook::FENCE].clone());
    spec
}

#[test]
fn changed_file_waits_for_the_approval_and_reaches_the_primary_last() {
    let mut world = running(&configured("old", &[]));
    world.commit(apply(configured("new", &["1 instances", "approve rest"])));
    until_approval(&mut world);
    assert_eq!(world.journal(&[hook::RECONFIGURE]), ["reconfigure db-0-2"]);
    world.commit(control(PlanControl::Approve));
    finish(&mut world);
    assert_eq!(
        world.journal(&[hook::RECONFIGURE, "stop", hook::PROMOTE]),
        ["reconfigure db-0-2", "reconfigure db-0-1", "reconfigure db-0-0"]
    );
}

#[test]
fn changed_hook_waits_for_the_approval() {
    let mut world = running(&configured("old", &[]));
    let mut spec = configured("old", &["1 instances", "approve rest"]);
    spec.components[0]
        .spec
        .hooks
        .get_mut(hook::FOLLOW)
        .unwrap()
        .command
        .push("--new".to_owned());
    world.commit(apply(spec));
    until_approval(&mut world);
    assert_eq!(updated(&world).len(), 1);
    assert_eq!(world.records.service.status.last_good, 1);
}

#[test]
fn rejected_file_reaches_one_instance_and_is_rolled_back() {
    let mut world = running(&configured("old", &[]));
    world.commit(apply(configured("invalid", &[])));
    let id = last_plan(&world.records).id;
    world.until(|world| world.records.service.version != 2);
    world.settle();
    let failed = world.records.plans.iter().find(|plan| plan.id == id).unwrap();
    assert_eq!(failed.state(), PlanState::Failed);
    assert_eq!(
        world.journal(&[hook::RECONFIGURE, "stop"]),
        ["reconfigure db-0-2", "reconfigure db-0-2"]
    );
}

#[test]
fn crashes_before_a_changed_file_do_not_count_against_it() {
    let mut world = running(&configured("old", &[]));
    for member in world.members::<3>() {
        world.kill(member, checker::database::Loss::Nothing);
        world.settle();
    }
    world.commit(apply(configured("new", &[])));
    world.settle();
    assert_eq!(world.records.service.status.last_good, 2);
}

#[test]
fn new_secret_reaches_the_primary_although_a_replica_is_unready() {
    let with_certificate = |version| {
        let mut spec = configured("old", &[]);
        spec.components[0].spec.launch.secrets.push(SecretRef {
            variable: "CERTIFICATE".to_owned(),
            name: "certificate".to_owned(),
            file: true,
            version,
            reload: true,
            registry: false,
        });
        spec
    };
    let mut world = running(&with_certificate(1));
    let [primary, replica, _] = world.members();
    world.programs.hanging.insert((world.name(replica), hook::FOLLOW));
    world.kill(replica, checker::database::Loss::Nothing);
    world.until(|world| world.instance(replica).state() == InstanceState::Starting);
    world.commit(apply(with_certificate(2)));
    world.run_for(5000);
    assert_eq!(world.instance(primary).version, 2);
}
