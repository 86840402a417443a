//! Tests that a restore in place gives the source's keys whatever the key space held, and that no interruption opens it
//! in between.

use super::*;

fn erase_step(token: u64, previous_token: u64) -> Restore {
    Restore {
        token,
        number: 0,
        step: Some(RestoreStep::Erase(RestoreErase { previous_token })),
    }
}

/// The steps of a whole restore of a key space that fits into one batch.
fn replacement(source: &Machine, token: u64, previous_token: u64) -> Vec<Restore> {
    let erase = erase_step(token, previous_token);
    [vec![erase.clone(), erase], steps(source, token)].concat()
}

fn is_closed(machine: &mut Machine) -> bool {
    machine.refusal(put("late", "v", 0)) == Some(RefusalKind::Restoring)
}

proptest! {
    #[test]
    fn last_restore_wins_and_clients_see_nothing_in_between(
        earlier in prop::collection::vec(write(), 0..20),
        later in prop::collection::vec(write(), 0..20),
        interrupted_after in 1usize..7,
    ) {
        let wanted = source(&earlier);
        let mut machine = source(&later);
        machine.reply(command(TARGET, put("neighbour", "v", 0)));
        let neighbour = records(&machine, TARGET);
        let revision = kv::namespace(&machine.view, SPACE).expect("memory never fails").revision;

        let first = replacement(&source(&later), TOKEN, 0);
        for step in &first[..interrupted_after] {
            prop_assert_eq!(machine.refusal(Body::Restore(step.clone())), None);
            prop_assert!(is_closed(&mut machine));
        }
        let abort = Restore { step: Some(RestoreStep::Abort(crate::outcome::Empty {})), ..first[0].clone() };
        machine.execute(Body::Restore(abort));
        machine.execute(Body::CompactStep(CompactStep::default()));
        prop_assert!(is_closed(&mut machine));
        prop_assert_eq!(kv::abandoned_restores(&machine.view, u64::MAX).expect("memory never fails"), []);

        let second = replacement(&wanted, TOKEN + 1, TOKEN);
        for (index, step) in second.iter().enumerate() {
            prop_assert!(is_closed(&mut machine));
            prop_assert_eq!(machine.refusal(Body::Restore(step.clone())), None);
            // Delayed commands of both restores arrive in between.
            for delayed in first.iter().chain(&second[..index]) {
                machine.execute(Body::Restore(delayed.clone()));
            }
        }
        // The source's log has history, which no restore copies.
        let without_log = |mut all: Vec<(Kind, _)>| {
            all.retain(|(kind, _)| *kind != Kind::Log);
            all
        };
        prop_assert_eq!(without_log(records(&machine, SPACE)), without_log(copied(&wanted)));
        prop_assert_eq!(records(&machine, TARGET), neighbour);
        let restored = kv::namespace(&machine.view, SPACE).expect("memory never fails");
        prop_assert!(restored.compact_revision > revision);
        prop_assert_eq!(restored.total_bytes, restored.live_bytes);
        prop_assert_eq!(machine.put("next", "v"), restored.revision + 1);
    }
}
