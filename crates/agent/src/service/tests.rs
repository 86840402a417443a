//! Tests of applying and fencing assignments.

use super::*;
use proto::v1::Launch;

fn assignment_message(fence: (u64, u64, u64), instances: &[(u64, u64, &str)]) -> HostOrders {
    let order = |(instance, incarnation, program): &(u64, u64, &str)| Order {
        instance: *instance,
        incarnation: *incarnation,
        launch: Some(Launch {
            command: vec![program.to_string()],
            ..Launch::default()
        }),
        runs: true,
        ..Order::default()
    };
    HostOrders {
        space: 7,
        namespace: "default".into(),
        name: "web".into(),
        fence: Some(Fence {
            restore_epoch: fence.0,
            owner_epoch: fence.1,
            generation: fence.2,
        }),
        orders: instances.iter().map(order).collect(),
        ..HostOrders::default()
    }
}

/// Returns each instance's id, restore epoch, incarnation, and whether it is still assigned.
fn starts(service: &Service) -> Vec<(u64, u64, u64, bool)> {
    let each = service.instances.iter();
    each.map(|(id, instance)| {
        let start = StartId(instance.start);
        (
            *id,
            start.restore_epoch(),
            start.incarnation(),
            instance.assignment.is_some(),
        )
    })
    .collect()
}

#[test]
fn stale_fencing_tokens_are_rejected() {
    let mut service = Service::default();
    assert_eq!(
        service.apply(9, assignment_message((1, 5, 2), &[(1, 1, "a")])),
        Ok(())
    );
    for older in [(0, 9, 9), (1, 4, 9), (1, 5, 1)] {
        assert_eq!(
            service.apply(9, assignment_message(older, &[])),
            Err(AssignmentError::Stale),
            "{older:?}"
        );
    }
    assert_eq!(starts(&service), [(1, 1, 1, true)]);
    assert_eq!(
        service.apply(9, assignment_message((1, 5, 2), &[(1, 1, "a")])),
        Ok(()),
        "a duplicate is accepted"
    );
    assert_eq!(
        service.apply(9, assignment_message((1, 6, 0), &[(2, 1, "a")])),
        Ok(())
    );
    assert_eq!(starts(&service), [(1, 1, 1, false), (2, 1, 1, true)]);
}

#[test]
fn restore_keeps_matching_instances_and_replaces_the_rest() {
    let mut service = Service::default();
    let before = assignment_message((1, 1, 1), &[(1, 3, "a"), (2, 5, "a"), (3, 3, "b")]);
    assert_eq!(service.apply(9, before), Ok(()));
    let restored = [(1, 3, "a"), (2, 3, "a"), (3, 3, "a")];
    assert_eq!(
        service.apply(10, assignment_message((2, 0, 0), &restored)),
        Ok(())
    );
    let expected = [(1, 1, 3, true), (2, 2, 3, true), (3, 2, 3, true)];
    assert_eq!(
        starts(&service),
        expected,
        "an instance with the same launch spec and incarnation keeps its start"
    );
    assert_eq!(
        service.apply(10, assignment_message((2, 0, 1), &restored)),
        Ok(())
    );
    assert_eq!(starts(&service), expected, "the new starts are stable too");
}

#[test]
fn only_a_restore_resurrects_a_deleted_service() {
    let mut service = Service::default();
    assert_eq!(
        service.apply(9, assignment_message((1, 1, 1), &[(1, 3, "a")])),
        Ok(())
    );
    service.mark_deleted();
    assert_eq!(starts(&service), [(1, 1, 3, false)]);
    assert!(!service.is_tombstone(), "an instance is still here");
    let late = assignment_message((1, 7, 100), &[(1, 4, "a")]);
    assert_eq!(service.apply(9, late), Err(AssignmentError::Stale));
    assert_eq!(
        service.apply(10, assignment_message((2, 0, 0), &[(1, 3, "a")])),
        Ok(())
    );
    assert_eq!(
        starts(&service),
        [(1, 2, 3, true)],
        "the instance gets a new start"
    );
}

#[test]
fn malformed_assignments_change_nothing() {
    let mut service = Service::default();
    assert_eq!(
        service.apply(9, assignment_message((1, 1, 1), &[(1, 1, "a")])),
        Ok(())
    );
    let before = service.clone();
    let mut other = assignment_message((1, 1, 2), &[]);
    other.name = "db".into();
    let mut empty = assignment_message((1, 1, 2), &[(2, 1, "a"), (3, 1, "a")]);
    empty.orders[1].launch = None;
    let mut unfenced = assignment_message((1, 1, 2), &[]);
    unfenced.fence = None;
    let numbers = [0, 1 << 40].map(|incarnation| assignment_message((1, 1, 2), &[(1, incarnation, "a")]));
    for bad in [other, empty, unfenced].into_iter().chain(numbers) {
        assert!(service.apply(9, bad.clone()).is_err(), "{bad:?}");
        assert_eq!(service, before);
    }
}

#[test]
fn only_accepted_assignments_erase_a_directory() {
    let mut service = Service::default();
    assert_eq!(
        service.apply(9, assignment_message((1, 1, 2), &[(1, 1, "a")])),
        Ok(())
    );
    let erase = |fence| HostOrders {
        erase: vec![1, 5],
        ..assignment_message(fence, &[])
    };
    assert_eq!(service.apply(9, erase((1, 1, 1))), Err(AssignmentError::Stale));
    assert!(!service.must_erase(1));
    assert_eq!(service.apply(9, erase((1, 1, 3))), Ok(()));
    assert!(
        service.must_erase(1) && service.used_directories().contains(&1),
        "it may still be running"
    );
    assert_eq!(service.erased(), [5]);
    assert_eq!(service.apply(10, assignment_message((2, 0, 0), &[])), Ok(()));
    assert!(!service.must_erase(1), "a restored cluster has not asked for it");
}

#[test]
fn running_start_keeps_its_directory_when_a_restore_assigns_another() {
    let mut service = Service::default();
    assert_eq!(
        service.apply(9, assignment_message((1, 1, 1), &[(4, 1, "a")])),
        Ok(())
    );
    service.instances.get_mut(&4).expect("assigned").driver = "exec".into();
    let mut restored = assignment_message((2, 0, 0), &[(4, 1, "a")]);
    restored.orders[0].volume = 2;
    for _ in 0..2 {
        assert_eq!(service.apply(10, restored.clone()), Ok(()));
        assert_eq!(starts(&service), [(4, 2, 1, true)]);
        assert_eq!(service.used_directories(), [2, 4].into());
    }
}
