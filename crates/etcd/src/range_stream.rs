//! `KV.RangeStream`: a range of any size, in bounded memory.
//!
//! The range is read in pages at the revision of the first, and the next page only once the client has taken the previous
//! one. Each page's limit is derived from the size of the last. A compaction past that revision ends the stream, as in etcd.
//! A range that is sorted or filtered has no such pages, and is read at once.

use etcd_client::proto::{PbRangeRequest, PbRangeResponse, PbRangeStreamResponse};
use futures::{StreamExt, TryStreamExt, stream};
use node::rpc::RpcStream;
use tonic::{Code, Extensions, Status};
use types::limits;

use crate::Etcd;
use crate::access::CallerSpace;

/// Maximum number of key-values in one message. A message also ends once it reaches [`limits::WATCH_RESPONSE_BYTES`].
const MAX_KVS_PER_MESSAGE: usize = 1000;
/// The size that a page aims at, in bytes.
const PAGE_BYTES: usize = limits::SMALL_READ_BYTES as usize / 2;
const FIRST_PAGE_KEYS: i64 = 8;
const MAX_PAGE_KEYS: i64 = 4096;
/// The factor by which a page's limit grows at most, and shrinks after a page was too large to read.
const PAGE_GROWTH: i64 = 8;

/// The rest of a range.
struct Pages {
    etcd: Etcd,
    space: CallerSpace,
    /// What remains to be read. `None` after the last page.
    rest: Option<PbRangeRequest>,
    /// The limit of the next page. `None` if the range is read at once.
    page_keys: Option<i64>,
    /// The header and the count of the first page, which are those of the range.
    totals: Option<PbRangeResponse>,
}

/// A page in messages, with its share of the node's memory for reads.
type Page = (Vec<PbRangeResponse>, Extensions);

fn has_pages(request: &PbRangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let is_in_key_order = request.sort_target == 0 && request.sort_order != 2;
    is_in_key_order && filters == [0; 4] && !request.count_only && !request.range_end.is_empty()
}

impl Etcd {
    /// Reads the first page, so that an invalid request fails before the stream opens.
    pub(crate) async fn stream_range(
        &self,
        space: CallerSpace,
        request: PbRangeRequest,
    ) -> Result<RpcStream<PbRangeStreamResponse>, Status> {
        let mut pages = Pages {
            etcd: self.clone(),
            space,
            page_keys: has_pages(&request).then_some(FIRST_PAGE_KEYS),
            rest: Some(request),
            totals: None,
        };
        let first = pages.next().await?;
        let rest = stream::try_unfold(pages, |mut pages| async move {
            Ok::<_, Status>(pages.next().await?.map(|page| (page, pages)))
        });
        let messages = stream::iter(first.map(Ok)).chain(rest).map_ok(|(parts, memory)| {
            stream::iter(parts).map(move |part| {
                let _held = &memory;
                Ok(PbRangeStreamResponse {
                    range_response: Some(part),
                })
            })
        });
        Ok(Box::pin(messages.try_flatten()))
    }
}

impl Pages {
    async fn next(&mut self) -> Result<Option<Page>, Status> {
        let Some(mut rest) = self.rest.take() else {
            return Ok(None);
        };
        let (_, mut page, memory) = self.read(&rest).await?.into_parts();
        let kvs = std::mem::take(&mut page.kvs);
        let more = page.more;
        let totals = self.totals.get_or_insert(page);
        let is_complete = !more || rest.limit == kvs.len() as i64;
        let Some((last, page_keys)) = kvs.last().zip(self.page_keys).filter(|_| !is_complete) else {
            let end = PbRangeResponse {
                kvs,
                more,
                ..totals.clone()
            };
            return Ok(Some((split_range_response(end), memory)));
        };
        rest.key = [&last.key[..], &[0]].concat();
        if rest.limit > 0 {
            rest.limit -= kvs.len() as i64;
        }
        if rest.revision <= 0 {
            rest.revision = totals.header.map_or(0, |header| header.revision);
        }
        self.rest = Some(rest);
        let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let fitting = (PAGE_BYTES * kvs.len() / bytes.max(1)) as i64;
        self.page_keys = Some(fitting.clamp(1, MAX_PAGE_KEYS.min(page_keys * PAGE_GROWTH)));
        Ok(Some((
            split_range_response(PbRangeResponse {
                kvs,
                ..PbRangeResponse::default()
            }),
            memory,
        )))
    }

    async fn read(&mut self, rest: &PbRangeRequest) -> Result<tonic::Response<PbRangeResponse>, Status> {
        loop {
            let mut request = rest.clone();
            if let Some(page_keys) = self.page_keys {
                request.limit = if rest.limit > 0 {
                    rest.limit.min(page_keys)
                } else {
                    page_keys
                };
                request.sort_order = 0;
            }
            match (
                self.etcd.range_response(&self.space, request).await,
                &mut self.page_keys,
            ) {
                // The values have suddenly become much larger.
                (Err(status), Some(page_keys @ 2..))
                    if status.code() == Code::InvalidArgument && self.totals.is_some() =>
                {
                    *page_keys = (*page_keys / PAGE_GROWTH).max(1);
                }
                (result, _) => return result,
            }
        }
    }
}

/// Splits a range response into stream messages. The last one carries the header, `more` and `count`.
fn split_range_response(mut response: PbRangeResponse) -> Vec<PbRangeResponse> {
    let mut parts = Vec::new();
    let mut part = PbRangeResponse::default();
    let mut size_bytes = 0;
    for kv in std::mem::take(&mut response.kvs) {
        size_bytes += kv.key.len() + kv.value.len();
        part.kvs.push(kv);
        if part.kvs.len() >= MAX_KVS_PER_MESSAGE || size_bytes >= limits::WATCH_RESPONSE_BYTES {
            parts.push(std::mem::take(&mut part));
            size_bytes = 0;
        }
    }
    parts.push(PbRangeResponse {
        kvs: part.kvs,
        ..response
    });
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_client::proto::PbKeyValue;

    #[test]
    fn range_stream_carries_each_key_value_once() {
        let kvs: Vec<_> = (0..2500u32)
            .map(|n| PbKeyValue {
                key: n.to_be_bytes().to_vec(),
                ..PbKeyValue::default()
            })
            .collect();
        let response = PbRangeResponse {
            kvs: kvs.clone(),
            count: 2500,
            more: true,
            header: None,
        };
        let parts = split_range_response(response);
        assert_eq!(
            parts.iter().map(|p| p.kvs.len()).collect::<Vec<_>>(),
            [1000, 1000, 500]
        );
        assert_eq!(parts.iter().map(|p| p.count).collect::<Vec<_>>(), [0, 0, 2500]);
        assert_eq!(parts.into_iter().flat_map(|p| p.kvs).collect::<Vec<_>>(), kvs);
    }
}
