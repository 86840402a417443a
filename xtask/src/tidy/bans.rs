//! Banned constructs: nondeterminism in the pure crates, openraft and RocksDB outside their wrapper crates,
//! sockets outside `env`, unfinished code, injected bugs inside expressions, ignored tests and fixed sleeps in tests.

use super::finding::Finding;
use super::source::{Source, Token};

/// The crates that must be deterministic and free of side effects.
pub const PURE_CRATES: &[&str] = &[
    "machine",
    "service-machine",
    "entity-machine",
    "state-machine",
    "planner",
    "checker",
];

/// The identifiers that the pure crates may use only in tests, each with the suggested fix.
const IMPURE_IDENTIFIERS: &[(&str, &str)] = &[
    ("SystemTime", "take the time as an argument (`Stamp`)"),
    ("Instant", "take the time as an argument (`Stamp`)"),
    ("HashMap", "use BTreeMap: its order is the same on every replica"),
    ("HashSet", "use BTreeSet: its order is the same on every replica"),
    ("RandomState", "use a fixed hash (xxhash)"),
    ("rand", "take the random value as an argument of the command"),
    ("tokio", "return an effect; the caller performs it"),
    ("async", "be synchronous; return an effect"),
    ("await", "be synchronous; return an effect"),
    ("tracing", "return the information; the caller logs it"),
    ("println", "return the information; the caller prints it"),
    ("eprintln", "return the information; the caller prints it"),
    ("fs", "read through `View`"),
    ("net", "return an effect; the caller performs it"),
    ("thread", "be single-threaded; the caller decides where it runs"),
    ("Mutex", "own the state; the caller does the locking"),
    ("RwLock", "own the state; the caller does the locking"),
];

/// Libraries that only one crate may use, as (library, wrapper crate, suggested fix).
const WRAPPED_LIBRARIES: &[(&str, &str, &str)] = &[
    ("openraft", "raft", "use the API of crate `raft`"),
    ("rocksdb", "storage", "use the traits of crate `storage`"),
];

/// Socket types, which production code must use through `env::Net`.
const SOCKETS: &[&str] = &[
    "TcpListener",
    "TcpStream",
    "UdpSocket",
    "UnixListener",
    "UnixStream",
];

/// The crates that may open sockets directly: `env`, the simulator and those that are never simulated.
const SOCKET_CRATES: &[&str] = &[
    "env", "sim", "holdfast", "e2e", "jepsen", "bench", "xtask", "examples",
];

/// The one other file that may open a UDP socket, which `env::Net` does not offer.
const UDP_FILE: &str = "crates/lb/src/dns/udp.rs";
/// The default listener of an entity application. Its crate is public, so it cannot use `env`; the simulator passes its own.
const MEMBER_LISTENER_FILE: &str = "crates/holdfast-entity/src/member/options.rs";

/// Checks one file.
pub fn check(source: &Source<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let tokens = &source.tokens;
    for (at, (token, line)) in tokens.iter().enumerate() {
        let Token::Word(word) = token else { continue };
        let previous = at.checked_sub(1).map(|i| &tokens[i].0);
        let next = tokens.get(at + 1).map(|(token, _)| token);
        let finding = impure(source, word, *line, previous)
            .or_else(|| wrapped_library(source, word, *line, next))
            .or_else(|| socket(source, word, *line))
            .or_else(|| unfinished(source, word, *line, next))
            .or_else(|| embedded_bug(source, word, *line, at))
            .or_else(|| ignored(source, word, *line, at));
        findings.extend(finding);
    }
    findings.extend(sleeping_tests(source));
    findings
}

fn impure(source: &Source<'_>, word: &str, line: usize, previous: Option<&Token>) -> Option<Finding> {
    if !PURE_CRATES.contains(&source.crate_name()) || source.in_tests(line) {
        return None;
    }
    // `self.net` and `value.fs` are fields, not modules.
    if previous == Some(&Token::Punct('.')) && word != "await" {
        return None;
    }
    let (_, fix) = IMPURE_IDENTIFIERS.iter().find(|(banned, _)| *banned == word)?;
    Some(Finding::new(
        source.path,
        line,
        format!("`{word}` in a pure crate"),
        *fix,
    ))
}

fn wrapped_library(source: &Source<'_>, word: &str, line: usize, next: Option<&Token>) -> Option<Finding> {
    let (name, owner, fix) = WRAPPED_LIBRARIES
        .iter()
        .find(|(name, owner, _)| *name == word && source.crate_name() != *owner)?;
    // A name followed by `::`, `;` or `as` is the crate; a variable of that name is harmless.
    let is_path =
        matches!(next, Some(Token::Punct(':' | ';'))) || next == Some(&Token::Word("as".to_string()));
    is_path.then(|| {
        Finding::new(
            source.path,
            line,
            format!("`{name}` outside crate `{owner}`"),
            *fix,
        )
    })
}

fn socket(source: &Source<'_>, word: &str, line: usize) -> Option<Finding> {
    let allowed = SOCKET_CRATES.contains(&source.crate_name())
        || source.in_tests(line)
        || (source.path == UDP_FILE && word == "UdpSocket")
        || (source.path == MEMBER_LISTENER_FILE && word == "TcpListener");
    let fix = "connect and listen through `env::Net`, so that the simulator can inject network faults";
    (!allowed && SOCKETS.contains(&word))
        .then(|| Finding::new(source.path, line, format!("`{word}` bypasses crate `env`"), fix))
}

fn unfinished(source: &Source<'_>, word: &str, line: usize, next: Option<&Token>) -> Option<Finding> {
    let fix = match word {
        "todo" | "unimplemented" => "implement it, or return an error",
        "dbg" => "use tracing, or delete it",
        _ => return None,
    };
    (next == Some(&Token::Punct('!'))).then(|| Finding::new(source.path, line, format!("`{word}!`"), fix))
}

/// An injected bug must be an `if` statement of its own, so that the correct code can be read without it.
fn embedded_bug(source: &Source<'_>, word: &str, line: usize, at: usize) -> Option<Finding> {
    if word != "is_enabled" {
        return None;
    }
    let before: Vec<&Token> = source.tokens[..at]
        .iter()
        .rev()
        .take(5)
        .map(|(token, _)| token)
        .collect();
    let [_, _, Token::Word(module), keyword, start] = before[..] else {
        return None;
    };
    let is_statement =
        *keyword == Token::Word("if".to_string()) && matches!(start, Token::Punct(';' | '{' | '}'));
    let fix = "write `if injected_bug::is_enabled(..) { .. }` before or after the correct code";
    (module == "injected_bug" && !is_statement)
        .then(|| Finding::new(source.path, line, "injected bug inside an expression", fix))
}

fn ignored(source: &Source<'_>, word: &str, line: usize, at: usize) -> Option<Finding> {
    let mark = |index: Option<usize>| match index.and_then(|index| source.tokens.get(index)) {
        Some((Token::Punct(mark), _)) => *mark,
        _ => ' ',
    };
    let opens = mark(at.checked_sub(2)) == '#' && mark(at.checked_sub(1)) == '[';
    (word == "ignore" && opens).then(|| {
        Finding::new(
            source.path,
            line,
            "`#[ignore]` disables a test",
            "make it run, or delete it",
        )
    })
}

/// Test code may sleep only while polling with a deadline. As a heuristic, the function must have `loop` or
/// `while` before the sleep, and one of these identifiers anywhere.
const DEADLINE_WORDS: &[&str] = &[
    "deadline", "limit", "elapsed", "timeout", "end", "ends", "until", "patience",
];

fn sleeping_tests(source: &Source<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let starts = source
        .tokens
        .iter()
        .enumerate()
        .filter(|(_, (token, _))| *token == Token::Word("fn".to_string()));
    let mut starts: Vec<usize> = starts.map(|(index, _)| index).collect();
    starts.push(source.tokens.len());
    for function in starts.windows(2) {
        findings.extend(sleeping_function(
            source,
            &source.tokens[function[0]..function[1]],
        ));
    }
    findings
}

fn sleeping_function(source: &Source<'_>, tokens: &[(Token, usize)]) -> Vec<Finding> {
    let contains_any = |words: &[&str]| {
        tokens
            .iter()
            .any(|(token, _)| matches!(token, Token::Word(word) if words.contains(&word.as_str())))
    };
    let bounded = contains_any(DEADLINE_WORDS);
    let mut looping = false;
    let mut findings = Vec::new();
    for (index, pair) in tokens.windows(2).enumerate() {
        let (Token::Word(word), line) = &pair[0] else {
            continue;
        };
        looping |= matches!(word.as_str(), "loop" | "while");
        let sleeps =
            matches!(word.as_str(), "sleep" | "sleep_until" | "usleep") && pair[1].0 == Token::Punct('(');
        // An entity's durable sleep is the subject of its test, which does not wait with it.
        let is_durable = matches!(&tokens[..index], [.., (Token::Word(receiver), _), (Token::Punct('.'), _)] if receiver == "ctx");
        if sleeps && !is_durable && source.in_tests(*line) && !(looping && bounded) {
            let fix = "poll the condition in a loop that has a deadline";
            findings.push(Finding::new(
                source.path,
                *line,
                format!("fixed `{word}` in test code"),
                fix,
            ));
        }
    }
    findings
}
