//! Translates between the revision checker's requests and responses and the etcd client.

use checker::history::Outcome;
use checker::revision::{Body, Compare, KvPair, Request, Response};
use etcd_client::{
    Client, Compare as EtcdCompare, CompareOp, DeleteOptions, GetOptions, KeyValue, PutOptions,
    ResponseHeader, Txn, TxnOp, TxnOpResponse,
};

use crate::record::classify_error;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts an etcd key-value to the checker's type.
pub fn pair(kv: &KeyValue) -> KvPair {
    KvPair {
        key: text(kv.key()),
        value: text(kv.value()),
        created: kv.create_revision(),
        modified: kv.mod_revision(),
        version: kv.version(),
        lease: kv.lease(),
    }
}

/// Sends a request and converts the response. A response without a header counts as an unknown outcome.
pub async fn execute(client: &mut Client, request: &Request) -> Result<Response, Outcome<()>> {
    let failed = |error: etcd_client::Error| classify_error(&error);
    let (header, body) = match request {
        Request::Range {
            key,
            end,
            revision,
            serializable,
        } => {
            let mut options = range_options(end.as_deref()).with_revision(*revision);
            if *serializable {
                options = options.with_serializable();
            }
            let got = client.get(key.as_str(), Some(options)).await.map_err(failed)?;
            (
                got.header().cloned(),
                Body::Range(got.kvs().iter().map(pair).collect()),
            )
        }
        Request::Put { key, value, lease } => {
            let options = PutOptions::new().with_prev_key().with_lease(*lease);
            let put = client.put(key.as_str(), value.as_str(), Some(options));
            let put = put.await.map_err(failed)?;
            (put.header().cloned(), Body::Put(put.prev_key().map(pair)))
        }
        Request::Delete { key, end } => {
            let deleted = client.delete(key.as_str(), Some(delete_options(end.as_deref())));
            let deleted = deleted.await.map_err(failed)?;
            let removed = deleted.prev_kvs().iter().map(pair).collect();
            (deleted.header().cloned(), Body::Deleted(removed))
        }
        Request::Txn { .. } => {
            let done = client.txn(txn(request)).await.map_err(failed)?;
            let body = Body::Txn {
                succeeded: done.succeeded(),
                responses: done.op_responses().into_iter().map(response).collect(),
            };
            (done.header().cloned(), body)
        }
    };
    let revision = header.as_ref().map(ResponseHeader::revision);
    let revision = revision.ok_or_else(|| Outcome::Unknown("response has no header".into()))?;
    Ok(Response { revision, body })
}

fn range_options(end: Option<&str>) -> GetOptions {
    match end {
        Some(end) => GetOptions::new().with_range(end),
        None => GetOptions::new(),
    }
}

fn delete_options(end: Option<&str>) -> DeleteOptions {
    let options = DeleteOptions::new().with_prev_key();
    match end {
        Some(end) => options.with_range(end),
        None => options,
    }
}

fn txn(request: &Request) -> Txn {
    let Request::Txn {
        compare,
        success,
        failure,
    } = request
    else {
        return Txn::new().and_then([operation(request)]);
    };
    Txn::new()
        .when(compare.iter().map(comparison).collect::<Vec<_>>())
        .and_then(success.iter().map(operation).collect::<Vec<_>>())
        .or_else(failure.iter().map(operation).collect::<Vec<_>>())
}

fn operation(request: &Request) -> TxnOp {
    match request {
        Request::Range { key, end, .. } => TxnOp::get(key.as_str(), Some(range_options(end.as_deref()))),
        Request::Put { key, value, lease } => {
            let options = PutOptions::new().with_prev_key().with_lease(*lease);
            TxnOp::put(key.as_str(), value.as_str(), Some(options))
        }
        Request::Delete { key, end } => TxnOp::delete(key.as_str(), Some(delete_options(end.as_deref()))),
        Request::Txn { .. } => TxnOp::txn(txn(request)),
    }
}

fn comparison(compare: &Compare) -> EtcdCompare {
    match compare {
        Compare::Value { key, value } => EtcdCompare::value(key.as_str(), CompareOp::Equal, value.as_str()),
        Compare::Modified { key, revision } => {
            EtcdCompare::mod_revision(key.as_str(), CompareOp::Equal, *revision)
        }
        Compare::Version { key, version } => EtcdCompare::version(key.as_str(), CompareOp::Equal, *version),
    }
}

fn response(response: TxnOpResponse) -> Body {
    match response {
        TxnOpResponse::Get(got) => Body::Range(got.kvs().iter().map(pair).collect()),
        TxnOpResponse::Put(put) => Body::Put(put.prev_key().map(pair)),
        TxnOpResponse::Delete(deleted) => Body::Deleted(deleted.prev_kvs().iter().map(pair).collect()),
        TxnOpResponse::Txn(done) => Body::Txn {
            succeeded: done.succeeded(),
            responses: done.op_responses().into_iter().map(self::response).collect(),
        },
    }
}
