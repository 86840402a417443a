//! Tests of argument parsing and help texts.

use super::*;
use clap::CommandFactory;

#[test]
fn command_definition_is_consistent() {
    Args::command().debug_assert();
}

/// clap checks this only with debug assertions, which no profile enables.
#[test]
fn no_command_declares_a_flag_twice() {
    fn check(command: &clap::Command) {
        let mut names = std::collections::BTreeSet::new();
        for flag in command.get_arguments() {
            let short = flag.get_short().map(String::from);
            for name in flag.get_long().map(str::to_owned).into_iter().chain(short) {
                assert!(names.insert(name.clone()), "{}: {name}", command.get_name());
            }
        }
        command.get_subcommands().for_each(check);
    }
    let mut command = Args::command();
    command.build();
    check(&command);
}

/// An argument with the ID of a global option would replace it, and clap would copy its value to the option.
#[test]
fn no_command_shadows_a_global_option() {
    fn check(command: &clap::Command, global: &clap::Id) {
        for inner in command.get_subcommands() {
            let is_shadowed = inner.get_arguments().any(|flag| flag.get_id() == global);
            assert!(!is_shadowed, "{}: {global}", inner.get_name());
            check(inner, global);
        }
    }
    let command = Args::command();
    command
        .get_arguments()
        .for_each(|global| check(&command, global.get_id()));
}

#[test]
fn durations_and_sizes() {
    assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
    assert_eq!(duration("2s"), Ok(Duration::from_secs(2)));
    assert_eq!(duration("1.5"), Ok(Duration::from_millis(1500)));
    assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
    assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 24 * 3600)));
    assert!(duration("soon").is_err() && duration("3y").is_err() && duration("-1s").is_err());
    assert_eq!(bytes("4096"), Ok(4096));
    assert_eq!(bytes("64MiB"), Ok(64 << 20));
    assert_eq!(bytes("16Gi"), Ok(16 << 30));
    assert!(bytes("64 pounds").is_err() && bytes("99999999999TiB").is_err());
}

#[test]
fn labels() {
    assert_eq!(label("why=a=b"), Ok(("why".to_owned(), "a=b".to_owned())));
    assert!(label("why").is_err() && label("=x").is_err());
}

#[test]
fn parses_timestamps() {
    for (text, seconds) in [
        ("1970-01-01", 0),
        ("2000-02-29T00:00", 951_782_400),
        ("2000-03-01 00:00:00", 951_868_800),
        ("2025-12-31T23:59:59Z", 1_767_225_599),
        ("2100-03-01", 4_107_542_400),
    ] {
        assert_eq!(timestamp(text), Ok(seconds * 1000 + 999), "{text}");
    }
    for invalid in [
        "",
        "soon",
        "2026",
        "2026-03",
        "2026-02-30",
        "2025-02-29",
        "2026-13-01",
        "2026-03-01T24:00",
        "2026-03-01T12",
        "1969-12-31",
    ] {
        assert!(timestamp(invalid).is_err(), "{invalid:?}");
    }
}

#[test]
fn valid_commands_parse() {
    for line in [
        "serve --config /etc/holdfast.toml",
        "serve --data-dir d --listen-client 127.0.0.1:1 --listen-peer 127.0.0.1:2 --listen-http 127.0.0.1:3 --join a:1,b:2",
        "serve --data-dir d --disk-reserve-bytes 1000000000 --node-id 3 --set raft.heartbeat_ms=100",
        "init --data-dir d --partitions 16",
        "dev --nodes 3 --partitions 16 --data-dir d --base-port 2379",
        "dev --nodes 1 --restart",
        "config check --config f.toml",
        "config default",
        "--endpoints a:1,b:2 -o json --timeout 2s status",
        "status --check -o json",
        "nodes list",
        "nodes add",
        "nodes drain 3",
        "nodes undrain 3",
        "nodes remove 3",
        "partitions list 1 2",
        "partitions show 1",
        "partitions transfer 1 --to 2",
        "partitions balance --dry-run",
        "partitions freeze",
        "partitions thaw",
        "partitions add-replica 1 --node 4 --learner",
        "partitions promote 1 --replica 9",
        "partitions remove-replica 1 --replica 9",
        "partitions move 1 --from 2 --to 4",
        "partitions check 1",
        "partitions check",
        "namespaces list",
        "namespaces create team-a --quota 1GiB",
        "namespaces set team-a --retain-revisions 1000 --retain 10m",
        "snapshot create",
        "snapshot create --partitions 0-63,70 --namespace team-a --min-log-id 1200,5=1300 --label why=upgrade --wait",
        "snapshot list -o json",
        "snapshot show latest",
        "snapshot jobs --running",
        "snapshot watch 12",
        "snapshot cancel 12",
        "snapshot pin latest",
        "snapshot unpin 7",
        "snapshot prune --dry-run",
        "snapshot verify --set latest --sample 10% --partitions 3",
        "snapshot diff 6 latest",
        "snapshot schedule",
        "snapshot schedule --namespace team-a --interval 1h --entries 100000 --bytes 1GiB --keep 24 --keep-for 30d",
        "snapshot schedule --window 22:30-6",
        "snapshot schedule --namespace team-a --remove",
        "restore --from file:///backup --data-dir d",
        "restore --from s3://bucket/folder --cluster 029f892b8a6332fc --set 7 --data-dir d -o json",
        "restore --from file:///backup --at 2026-03-01T12:30 --dry-run",
        "restore --namespace team-a --as team-b",
        "restore --from s3://bucket/folder --set 7 --namespace team-a --as team-b --dry-run --endpoints a:1",
        "completions bash",
        "man target/man",
        "service",
        "service apply web.toml --dry-run",
        "service apply web.yaml --create --wait",
        "service apply web.yaml --if-version 4 -o json",
        "service get team-a/web --version 3",
        "service diff web 2 3",
        "agent --name a1 --label zone=a --capacity cpu=8,mem=16Gi --data-dir d --controllers a:1,b:2 --log-format json",
        "lb --service team-a/web --listen 127.0.0.1:8080 --data-dir d --zone a",
        "service logs web",
        "service logs web --instance 7 --lines 10 --follow",
        "service scale web 5 --wait",
        "service scale web auto",
        "service rollback web --to 3 --wait",
        "service delete web --yes --wait",
        "service scale cache 3 --component redis --shards 2 --force --wait",
        "service restart db --force",
        "service logs cache --instance redis-0-1",
        "instance replace cache redis-0-1 --force",
        "instance list web",
        "instance offline team-a/web 7",
        "instance remove team-a/web 7",
        "operation cancel web 9",
        "host",
        "host drain a1",
        "host remove 3 --yes",
        "--cacert a --cert b --key c job submit web data --token t --token-file f --context prod",
        "context",
        "auth role apply --file role.toml",
        "auth token",
        "auth token create ci --ttl 3650d",
    ] {
        let words = std::iter::once("holdfast").chain(line.split_whitespace());
        if let Err(error) = Args::try_parse_from(words) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn invalid_commands_are_rejected() {
    for line in [
        "",
        "partitions --bogus",
        "partitions transfer 1",
        "nodes drain",
        "dev --nodes 0",
        "init --partitions 0 --data-dir d",
        "-o yaml status",
        "--timeout never status",
        "snapshot",
        "snapshot create --partitions 63-0",
        "snapshot create --partitions all",
        "snapshot create --partitions 0-99999",
        "snapshot create --label why",
        "snapshot create --min-log-id soon",
        "snapshot show",
        "snapshot show newest",
        "snapshot show 0",
        "snapshot verify --sample 0%",
        "snapshot verify --sample 101",
        "snapshot diff 6",
        "snapshot schedule --window 25:00-26:00",
        "snapshot schedule --remove --interval 1h",
        "snapshot schedule --pause --resume",
        "restore --from file:///backup",
        "restore --data-dir d",
        "restore --namespace team-a",
        "restore --as team-b",
        "restore --from file:///backup --set 7 --at 2026-03-01 --dry-run",
        "restore --from file:///backup --at yesterday --dry-run",
        "service apply",
        "service apply web.toml --dry-run --wait",
        "service apply web.toml --create --if-version 4",
        "service describe team-a/",
        "service scale web",
        "service scale web many",
        "service scale cache --shards 0",
        "service switchover cache --force",
        "instance offline web",
        "instance remove web",
        "host drain",
        "agent --capacity gpu=1",
        "lb",
        "lb --service web --log-format xml",
        "status --token hf_1_secret",
        "context set a/b",
        "context use",
        "context use prod --none",
        "auth bind user:ann admin --namespace=",
        "auth role apply a --verbs read",
        "auth role apply --verbs read --resources keys",
        "auth role apply a --file f --names web",
        "auth token create ci --ttl 0",
        "auth token create ci -n team-a",
        "auth token create ci --role admin --namespace=",
        "audit --limit 0",
        "namespaces rate-limit team-a",
        "site add east --weight 0",
        "change plan cache",
        "change plan --restart",
        "change plan cache --restart --scale 3",
        "change abort cache 0",
        "rebalance --threshold 0",
        "guard check cache reboot",
        "guard check cache update --group ops",
        "entity get bank ann",
        "entity call bank account/ann $failed",
        "entity call bank account/ann balance --read --send",
        "entity call bank account/ann deposit 1 --delay 1s",
        "entity call bank account/ann balance --read --delay 1s",
        "entity list bank --limit 0",
        "entity parked drop bank account/ann 0",
        "guard check cache update --as alice",
        "guard override request cache --reason a --subject group:ops",
        "guard freeze",
        "guard freeze --reason a --for 0",
        "guard freeze --reason a --namespace=",
        "guard override request cache --reason a --ttl 0s",
    ] {
        let words = std::iter::once("holdfast").chain(line.split_whitespace());
        assert!(Args::try_parse_from(words).is_err(), "{line}");
    }
}

#[test]
fn endpoints_are_split() {
    let args = Args::try_parse_from(["holdfast", "--endpoints", "a:1,b:2", "status"]).expect("parses");
    assert_eq!(args.global.endpoints, ["a:1", "b:2"]);
    assert_eq!(args.global.timeout, Duration::from_secs(10));
}

fn render(line: &str) -> String {
    Args::try_parse_from(line.split_whitespace())
        .expect_err("prints and exits")
        .to_string()
}

#[test]
fn version_names_the_commit() {
    let text = render("holdfast --version");
    let commit = text.strip_prefix(concat!("holdfast ", env!("CARGO_PKG_VERSION"), " ("));
    let commit = commit.and_then(|rest| rest.strip_suffix(")\n")).expect(&text);
    assert!(
        commit == "unknown" || (commit.len() >= 7 && commit.chars().all(|c| c.is_ascii_hexdigit())),
        "{text}"
    );
}

#[test]
fn global_options_come_last_under_their_own_heading() {
    for (command, own) in [
        ("service apply", "--if-version <"),
        ("serve", "--set <"),
        ("agent", "--log-format <"),
    ] {
        let help = render(&format!("holdfast {command} --help"));
        let (before, after) = help.split_once("Global options:").expect(&help);
        assert!(before.contains(own), "{help}");
        for global in ["--endpoints <", "--output <", "--timeout <"] {
            assert!(after.contains(global) && !before.contains(global), "{help}");
        }
    }
}

/// Collects the examples of a command and of its subcommands.
fn examples(command: &clap::Command, path: &str, found: &mut Vec<String>) {
    let text = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    assert!(text.contains("Examples:\n  "), "`{path} --help` has no examples");
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("holdfast "));
    found.extend(lines.map(str::to_owned));
    for inner in command.get_subcommands() {
        examples(inner, &format!("{path} {}", inner.get_name()), found);
    }
}

#[test]
fn every_command_has_examples_that_parse() {
    let mut found = Vec::new();
    examples(&Args::command(), "holdfast", &mut found);
    for line in found {
        // Drop shell syntax and the explanation that follows the command.
        let end = line.find(['|', '>', '<', '#', '\\']).unwrap_or(line.len());
        let line = line[..end].split("  ").next().unwrap_or_default();
        if let Err(error) = Args::try_parse_from(line.split_whitespace()) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn every_remedy_is_a_command() {
    let kinds = (1..).map_while(|number| service_machine::ReasonKind::try_from(number).ok());
    for kind in kinds {
        for service in ["web", "team-a/web"] {
            let line = kind.remedy(service).expect("every reason has a remedy");
            if let Err(error) = Args::try_parse_from(line.split_whitespace()) {
                panic!("{line}: {error}");
            }
        }
    }
}

#[test]
fn points_in_time_include_their_whole_second_unless_they_have_a_fraction() {
    for (text, time_ms) in [
        ("1970-01-01T00:01:05", 65_999),
        ("1970-01-01T00:01:05.250", 65_250),
        ("1970-01-01 00:01:05.25Z", 65_250),
        ("1970-01-01T02:01:05+02:00", 65_999),
        ("1970-01-01 00:01:05.123456+00", 65_123),
        ("1970-01-01T02:01:05+0200", 65_999),
        ("1970-01-01 00:01:05.250 UTC", 65_250),
        ("latest", u64::MAX),
    ] {
        assert_eq!(point_in_time(text), Ok(time_ms), "{text}");
    }
    assert!(point_in_time("yesterday").is_err());
    assert!(point_in_time("1969-12-31T00:00:00.5").is_err());
}
