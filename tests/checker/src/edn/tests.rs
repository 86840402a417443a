//! Round-trip and error tests for the EDN format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::append::Step;
use crate::history::{KeyedRequest, Operation, Outcome, StoredHistory};
use crate::register::{Request, Response};
use crate::{bank, set};

#[test]
fn events_are_written_in_time_order() {
    let operation = |client, call_ns, return_ns, request, outcome| Operation {
        client,
        node: 3,
        call_ns,
        return_ns,
        request,
        outcome,
    };
    let history = vec![
        operation(1, 0, 7, Request::Write(5), Outcome::Ok(Response::Done)),
        operation(2, 2, 4, Request::Read, Outcome::Ok(Response::Value(Some(5)))),
        operation(
            3,
            4,
            9,
            Request::Cas { from: None, to: 1 },
            Outcome::Unknown("said \"no\"".into()),
        ),
    ];
    let expected = "\
{:process 1, :type :invoke, :f :write, :value 5, :place 0, :time 0, :index 0}
{:process 2, :type :invoke, :f :read, :value nil, :place 1, :time 2, :index 1}
{:process 3, :type :invoke, :f :cas, :value {:from nil, :to 1}, :place 2, :time 4, :index 2}
{:process 2, :type :ok, :f :read, :value 5, :ask nil, :answer {:value 5}, :node 3, :place 1, :time 4, :index 3}
{:process 1, :type :ok, :f :write, :value 5, :ask 5, :answer \"done\", :node 3, :place 0, :time 7, :index 4}
{:process 3, :type :info, :f :cas, :value {:from nil, :to 1}, :ask {:from nil, :to 1}, :node 3, :error \"said \\\"no\\\"\", \
                    :place 2, :time 9, :index 5}
{:process :nemesis, :type :info, :f :beside, :value {:calm false}, :workload \"register\", :time 9, :index 6}
";
    let metadata = json!({ "calm": false });
    assert_eq!(write("register", &history, &metadata).expect("encodes"), expected);
    let stored = StoredHistory {
        workload: "register".into(),
        operations: history,
        metadata,
    };
    assert_eq!(read(expected), Ok(stored));
}

#[test]
fn keys_and_transactions_follow_jepsen_conventions() {
    let encode = |request: Value, response: Value| {
        let operation = Operation {
            client: 1,
            node: 1,
            call_ns: 0,
            return_ns: 1,
            request,
            outcome: Outcome::Ok(response),
        };
        let text = write("any", &[operation], &()).expect("encodes");
        let line = text.lines().nth(1).expect("a return").to_owned();
        let from = line.find(":f ").expect("the line has :f");
        line[from..line.find(", :ask").expect("the line has :ask")].to_owned()
    };
    let keyed = |request: Request| {
        json!(KeyedRequest {
            key: "r1".into(),
            request
        })
    };
    let read = Response::Value(Some(7));
    assert_eq!(
        encode(keyed(Request::Read), json!(read)),
        ":f :read, :value [\"r1\" 7]"
    );
    assert_eq!(
        encode(keyed(Request::Write(3)), json!(Response::Done)),
        ":f :write, :value [\"r1\" 3]"
    );
    let step = |observed| Step::Read {
        key: "l1".into(),
        observed,
    };
    let append = Step::Append {
        key: "l2".into(),
        value: 5,
    };
    assert_eq!(
        encode(json!([step(None), append]), json!([step(Some(vec![4])), append])),
        ":f :txn, :value [[:r \"l1\" [4]] [:append \"l2\" 5]]"
    );
}

/// Builds a history in which each operation has its own client.
fn history<A, R>(operations: Vec<(A, Outcome<R>, u64)>) -> Vec<Operation<A, R>> {
    let operation = |(at, (request, outcome, length)): (u64, (A, Outcome<R>, u64))| Operation {
        client: at,
        node: at % 3,
        call_ns: at * 5 % 17,
        return_ns: at * 5 % 17 + length,
        request,
        outcome,
    };
    (0..).zip(operations).map(operation).collect()
}

fn outcome<R: Debug>(response: impl Strategy<Value = R>) -> impl Strategy<Value = Outcome<R>> {
    prop_oneof![
        3 => response.prop_map(Outcome::Ok),
        1 => ".{0,12}".prop_map(Outcome::Failed),
        1 => ".{0,12}".prop_map(Outcome::Unknown),
    ]
}

/// Asserts that `operations` survive a round trip.
fn check<A, R>(operations: Vec<(A, Outcome<R>, u64)>)
where
    A: Serialize + DeserializeOwned + PartialEq + Debug,
    R: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let history = history(operations);
    let metadata = BTreeMap::from([(7, vec!["seven".to_owned()])]);
    let text = write("any", &history, &metadata).expect("encodes");
    let stored = StoredHistory {
        workload: "any".into(),
        operations: history,
        metadata,
    };
    assert_eq!(read(&text), Ok(stored), "{text}");
}

fn register() -> impl Strategy<Value = (Request, Outcome<Response>, u64)> {
    let request = prop_oneof![
        Just(Request::Read),
        any::<u64>().prop_map(Request::Write),
        (any::<Option<u64>>(), any::<u64>()).prop_map(|(from, to)| Request::Cas { from, to }),
        Just(Request::Delete),
    ];
    let response = prop_oneof![
        any::<Option<u64>>().prop_map(Response::Value),
        Just(Response::Done),
        any::<bool>().prop_map(Response::Swapped),
    ];
    (request, outcome(response), 0..9u64)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let observed = proptest::option::of(proptest::collection::vec(any::<u64>(), 0..3));
    let step = prop_oneof![
        (".{0,5}", observed).prop_map(|(key, observed)| Step::Read { key, observed }),
        (".{0,5}", any::<u64>()).prop_map(|(key, value)| Step::Append { key, value }),
    ];
    proptest::collection::vec(step, 0..4)
}

fn json_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        (-1e9..1e9f64).prop_map(Value::from),
        any::<String>().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        let key = prop_oneof![
            ".{0,6}",
            "[a-z_0-9-]{0,6}",
            any::<i64>().prop_map(|n| n.to_string())
        ];
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::btree_map(key, inner, 0..4).prop_map(|map| json!(map)),
        ]
    })
}

proptest! {
    #[test]
    fn values_round_trip(value in json_value()) {
        let text = edn(&value);
        let values = parse(&text).map(|values| values.into_iter().map(|(_, value)| value).collect());
        prop_assert_eq!(values, Ok(vec![value]), "{}", text);
    }

    #[test]
    fn registers_round_trip(operations in proptest::collection::vec(register(), 0..12)) {
        check(operations.clone());
        let keyed = |(request, outcome, length)| (KeyedRequest { key: "r".into(), request }, outcome, length);
        check(operations.into_iter().map(keyed).collect());
    }

    #[test]
    fn transactions_round_trip(operations in proptest::collection::vec((steps(), outcome(steps()), 0..9u64), 0..6)) {
        check(operations);
    }

    #[test]
    fn banks_and_sets_round_trip(balances: BTreeMap<u64, i64>, elements: BTreeSet<u64>, moved: bool) {
        let transfer = bank::Request::Transfer { from: 1, to: 2, amount: 3 };
        check(vec![
            (bank::Request::Read, Outcome::Ok(bank::Response::Balances(balances)), 3),
            (transfer, Outcome::Ok(bank::Response::Transferred(moved)), 3),
        ]);
        check(vec![
            (set::Request::Add(1), Outcome::Ok(set::Response::Added), 2),
            (set::Request::Read, Outcome::Ok(set::Response::Elements(elements)), 2),
        ]);
    }

    #[test]
    fn reader_never_panics(text in "[\\PC\\n:\"\\\\{}\\[\\]()#;,_ 0-9a-z-]{0,60}") {
        let _ = parse(&text);
        let _ = read::<Request, Response, ()>(&text);
    }
}

#[test]
fn reads_histories_written_by_jepsen() {
    let text = "; a comment\n\
        #jepsen.history.Op{:index 0, :time 5, :type :invoke, :process 0, :f :txn, :value [[:r x nil] [:append 7 #{1}]]}\n\
        {:index 1 :time 6 :type :info :process :nemesis :f :kill :value {\"n1\" :killed}}\n\
        {:index 2 :time 7N, :type :ok, :process 0, :f :txn, :value ([:r x [1 2.5]] #_ gone [:append 7 \\a])}";
    let read = events(text).expect("readable");
    let value = |at: usize| read[at].value.clone();
    assert_eq!(read.len(), 2, "{read:?}");
    assert_eq!(value(0), json!([["r", "x", null], ["append", 7, [1]]]));
    assert_eq!(value(1), json!([["r", "x", [1, 2.5]], ["append", 7, "a"]]));
    assert_eq!((read[1].time_ns, read[1].kind), (7, Kind::Ok));
}

#[test]
fn rejects_invalid_input() {
    let call = "{:process 1, :type :invoke, :f :read, :value nil, :place 0, :time 0}\n";
    let end = "{:process :nemesis, :type :info, :f :beside, :value nil, :workload \"register\"}\n";
    let returned = call.replace("invoke", "ok");
    let rejected = |text: &str, expected: &str| {
        let error = read::<Request, Response, ()>(text).expect_err(expected).0;
        assert!(error.contains(expected), "{error}");
    };
    rejected("{:a 1", "line 1: expected }, found end of input");
    rejected("{:a 1]", "expected }, found ]");
    rejected("\n\n}", "line 3: unmatched closing");
    rejected("{:a}", "map key without a value");
    rejected("{:a 1 :a 2}", "duplicate map key");
    rejected("\"open", "unterminated string");
    rejected("12x", "invalid number 12x");
    rejected(&"[".repeat(100), "nesting is too deep");
    rejected("{}\n[1]", "line 2: expected a map");
    let ended = |text: &str| format!("{text}{end}");
    rejected(&ended("{:process 1 :type :odd}"), "line 1: :type must be");
    rejected(&ended(&call.replace(":read", ":sleep")), "invalid request :sleep");
    rejected(
        &ended(&format!("{call}{call}")),
        "line 2: process 1 already has a pending call",
    );
    rejected(&ended(&returned), "line 1: process 1 has no pending call");
    rejected(&ended(&call.replace(", :place 0", "")), "missing :place");
    rejected(
        &ended(&format!("{call}{returned}")),
        "line 2: process 1 at 0 ns: missing :answer",
    );
    rejected(call, "line 2: history is truncated");
    rejected("", "line 1: history is truncated");
    rejected(&end.replace(":workload", ":load"), "line 1: missing :workload");
    rejected(&end.replace("nil", "5"), "line 1: invalid type");
    let open = read::<Request, Response, ()>(&ended(call)).expect("a call without a return is valid");
    assert_eq!(open.operations[0].outcome, Outcome::Unknown("no response".into()));
}
