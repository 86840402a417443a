//! Tests of the principal and of rotations in `Apply`.

use super::*;

#[test]
fn rotation_is_a_version_and_its_refusal_is_recorded() {
    let mut replica = Replica::new(crate::MACHINE);
    allocated_id(&mut replica, apply("one"));
    let rotation = |spec| {
        Change::Apply(Box::new(Apply {
            spec,
            principal: "user:alice".into(),
            rotation: "version 2 of secret db".into(),
            ..Apply::default()
        }))
    };
    assert_eq!(
        allocated_id(&mut replica, rotation(Spec::default().with_defaults())),
        1
    );
    let service = all(&replica).service;
    assert!(service.has_rejected("version 2 of secret db") && !service.has_rejected("version 2 of secret d"));
    assert_eq!(
        last_event(&replica).3,
        "version 2 of secret db was not rolled out: command: is required"
    );

    assert_eq!(allocated_id(&mut replica, rotation(spec("two"))), 2);
    let records = all(&replica);
    assert_eq!(
        (&*records.service.rotation_error, &*records.versions[1].principal),
        ("", "user:alice")
    );
    assert_eq!(last_event(&replica).3, "applied for version 2 of secret db");
}
