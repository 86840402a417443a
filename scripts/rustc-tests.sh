#!/usr/bin/env bash
# A rustc wrapper that does not optimise test programs, except those that compute for long.
#
# Profile test optimises some crates for the clusters and simulations that link them. Cargo would also optimise each one's
# unit tests, which compile the whole crate again and then run for a few seconds. scripts/cargo.sh sets this wrapper.
case " $* " in
*" --test "*)
    case ${CARGO_PKG_NAME:-} in
    checker | machine | planner | storage) ;;
    *) exec "$@" -C opt-level=0 ;;
    esac
    ;;
esac
exec "$@"
