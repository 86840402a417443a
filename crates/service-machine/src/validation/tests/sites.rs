//! Tests of the validation of sites, spreading, Kubernetes options, waves and guard policies.

use super::*;
use crate::policy::*;
use crate::workload::Component;

fn share(name: &str, min: u32, max: Option<u32>) -> SiteShare {
    SiteShare {
        name: name.into(),
        min,
        max,
        ..SiteShare::default()
    }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn shares_must_be_consistent_with_each_other_and_with_the_count() {
    let any = |name| share(name, 0, None);
    let ranged = |name, first, last| SiteShare {
        ordinals: Some(OrdinalRange { first, last }),
        ..any(name)
    };
    for (sites, expected) in [
        (vec![share("a", 3, Some(3)), any("b")], &[][..]),
        (vec![ranged("a", 0, 0), ranged("b", 1, u32::MAX)], &[]),
        (vec![any("a b")], &["sites.a b"]),
        (vec![any("a"); 2], &["sites.a"]),
        (vec![any("a"); 65], &["sites"]),
        (vec![share("a", 2, Some(1)), any("b")], &["sites.a.max"]),
        (vec![share("a", 4, None)], &["sites"]),
        (vec![share("a", 0, Some(2))], &["sites"]),
        (vec![ranged("a", 0, 1)], &["sites"]),
        (vec![ranged("a", 0, 9), ranged("b", 9, 19)], &["sites.b.ordinals"]),
        (
            vec![ranged("a", 0, 9), ranged("b", 20, 19)],
            &["sites.b.ordinals"],
        ),
        (vec![ranged("a", 0, 9), any("b")], &["sites.b.ordinals"]),
    ] {
        check(|spec| (spec.scaling.min, spec.sites) = (3, sites), expected);
    }
}

#[test]
fn placement_lists_and_kubernetes_options_are_checked() {
    check(
        |spec| spec.placement.spread = names(&["zone", "zone"]),
        &["placement.spread"],
    );
    let both =
        |spec: &mut Spec| (spec.placement.spread, spec.placement.spread_by) = (names(&["a"]), "b".into());
    check(both, &["placement.spread"]);
    let contradicts = |spec: &mut Spec| {
        spec.placement.colocate_with = names(&["a"]);
        spec.placement.separate_from = names(&["a"]);
    };
    check(contradicts, &["placement.separate_from"]);
    for (image, policy, expected) in [
        ("redis:7", "Never", &[][..]),
        ("", "", &["kubernetes.image"]),
        ("redis", "never", &["kubernetes.image_pull_policy"]),
    ] {
        let options = KubernetesOptions {
            image: image.into(),
            image_pull_policy: policy.into(),
            ..KubernetesOptions::default()
        };
        check(
            |spec| (spec.launch.command, spec.launch.kubernetes) = (Vec::new(), Some(options)),
            expected,
        );
    }
}

#[test]
fn wave_must_be_able_to_select_instances() {
    let wave = |kind: &str, value: u32, percent| Wave {
        kind: kind.into(),
        size: Some(Quantity { value, percent }),
        value: "west".into(),
        needs_approval: false,
    };
    for (first, is_valid) in [
        (wave("instances", 100, true), true),
        (wave("instances", 101, true), false),
        (wave("instances", 0, false), false),
        (wave("shards", 1, false), false),
        (wave("site", 0, false), false),
        (wave("role", 0, false), false),
        (wave("rest", 0, false), false),
        (wave("other", 1, false), false),
    ] {
        let change = |spec: &mut Spec| {
            spec.sites = vec![share("east", 0, None)];
            spec.plan.insert(PlanRules::default()).waves = vec![first, wave("rest", 0, false)];
        };
        check(change, if is_valid { &[] } else { &["update.waves[0]"] });
    }
}

#[test]
fn policy_has_the_same_rules_in_a_spec_and_in_the_cluster() {
    type Edit = fn(&mut GuardPolicy);
    let cases: [(Edit, &[&str]); 6] = [
        (
            |policy| policy.allow = names(&["*", "anonymous", "user:a*", "class:person"]),
            &[],
        ),
        (
            |policy| policy.allow = names(&["alice", "team:a", "class:robot"]),
            &["allow"; 3],
        ),
        (
            |policy| policy.actions = names(&["update", "upgrade"]),
            &["actions"],
        ),
        (
            |policy| policy.rate = Some(WindowLimit::default()),
            &["rate.instances", "rate.per"],
        ),
        (
            |policy| policy.freezes = vec![Freeze::default(); 33],
            &["freezes"],
        ),
        (
            |policy| policy.allow = vec!["*".repeat(256); 64],
            &["size in bytes"],
        ),
    ];
    for (edit, expected) in cases {
        let mut policy = GuardPolicy::default();
        edit(&mut policy);
        let nested: Vec<String> = expected.iter().map(|field| format!("guard.{field}")).collect();
        let nested: Vec<&str> = nested.iter().map(String::as_str).collect();
        check(|spec| spec.guard = Some(policy.clone()), &nested);
        policy.name = "prod".into();
        let fields: Vec<String> = policy.validate().into_iter().map(|error| error.field).collect();
        assert_eq!(fields, expected);
    }
    check(
        |spec| spec.guard.insert(GuardPolicy::default()).name = "prod".into(),
        &["guard"],
    );
}

#[test]
fn site_fields_are_found_in_components() {
    let edits: [fn(&mut Spec); 7] = [
        |spec| spec.sites.push(SiteShare::default()),
        |spec| spec.plan = Some(PlanRules::default()),
        |spec| spec.guard = Some(GuardPolicy::default()),
        |spec| spec.launch.kubernetes = Some(KubernetesOptions::default()),
        |spec| spec.placement.spread = names(&["a"]),
        |spec| spec.placement.colocate_with = names(&["a"]),
        |spec| spec.placement.separate_from = names(&["a"]),
    ];
    for edit in edits {
        let mut spec = Spec::default();
        spec.components.push(Component::default());
        spec = spec.with_defaults();
        edit(&mut spec.components[0].spec);
    }
}
