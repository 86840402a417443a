//! Tests of sites and of the guard's cluster policies.

use types::limits;

use super::*;
use crate::guard::GuardPolicy;
use crate::restore::Plan;

fn site(name: &str, capacity: u32) -> Change {
    Change::PutSite(Site {
        name: name.into(),
        capacity,
        ..Site::default()
    })
}

fn policy(name: &str) -> Change {
    Change::PutGuardPolicy(Box::new(GuardPolicy {
        name: name.into(),
        ..GuardPolicy::default()
    }))
}

fn drain(name: &str) -> Change {
    let name = name.into();
    let draining = true;
    Change::SetSiteDraining(SetSiteDraining { name, draining })
}

fn remove(name: &str) -> Change {
    Change::RemoveSite(RemoveSite { name: name.into() })
}

fn delete(name: &str) -> Change {
    Change::DeleteGuardPolicy(DeleteGuardPolicy { name: name.into() })
}

#[test]
fn each_change_advances_the_map_once() {
    let mut replica = cluster();
    for (next, repeated) in [
        (site("east", 0), Ok(None)),
        (drain("east"), Ok(None)),
        (policy("prod"), Ok(None)),
        (remove("east"), Err(RefusalKind::NotFound)),
        (delete("prod"), Err(RefusalKind::NotFound)),
    ] {
        let before = revision(&replica);
        assert_eq!(change(&mut replica, next.clone()), Ok(None));
        assert_eq!(change(&mut replica, next), repeated);
        assert_eq!(revision(&replica), before + 1);
    }
    assert_eq!(change(&mut replica, drain("east")), Err(RefusalKind::NotFound));
}

#[test]
fn put_keeps_a_site_draining() {
    let mut replica = cluster();
    for next in [site("west", 0), site("east", 0), drain("west"), site("west", 5)] {
        change(&mut replica, next).expect("is valid");
    }
    let west = map(&replica).site("west").cloned().expect("exists");
    assert_eq!((west.weight, west.capacity, west.draining), (1, 5, true));
}

#[test]
fn names_and_numbers_are_limited() {
    let mut replica = cluster();
    let put_site: fn(&str) -> Change = |name| site(name, 0);
    for (put, limit) in [(put_site, limits::SITES), (policy, limits::GUARD_POLICIES)] {
        assert_eq!(change(&mut replica, put("a/b")), Err(RefusalKind::Invalid));
        for n in (0..limit).chain([0]) {
            assert_eq!(change(&mut replica, put(&n.to_string())), Ok(None));
        }
        assert_eq!(change(&mut replica, put("more")), Err(RefusalKind::LimitReached));
    }
}

#[test]
fn restore_takes_them_from_the_map_which_may_be_newer_than_the_snapshot() {
    let mut replica = cluster();
    for next in [site("kept", 1), site("removed", 0), policy("deleted")] {
        change(&mut replica, next).expect("is valid");
    }
    let mut snapshot = replica.view.clone();
    for next in [remove("removed"), delete("deleted"), policy("late")] {
        change(&mut replica, next).expect("is valid");
    }
    let newest = map(&replica);
    let plan = Plan::new(newest.clone(), &crate::restore::tests::occasion()).expect("there is a cluster");
    let changes = plan
        .cluster(&snapshot, &Default::default())
        .expect("memory never fails");
    snapshot.commit(&changes);
    let restored = read(&snapshot).expect("memory never fails");
    assert_eq!(
        (restored.sites, restored.guard_policies),
        (newest.sites, newest.guard_policies)
    );
}
