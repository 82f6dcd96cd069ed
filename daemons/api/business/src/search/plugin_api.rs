//! `POST /plugins/wk.plugin.search/usersearch`: the route of the original's search plugin, which has page numbers
//! instead of a cursor (`docs/reference/http.md` §7).

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::time::Instant;
use wk_message_text::{QUERY_BYTES_MAX, Words};
use wk_proto::cluster::v1 as pb;

use super::highlight::highlight_payload;
use super::type_ahead::SearchKey;
use super::{
    Chats, SearchPermit, TypeAhead, UNAVAILABLE, decode_hits, invalid, parse_words, readable_channels, run_for_user,
    select_reasons, size_bytes, validate,
};
use crate::access::to_unavailable;
use crate::dto::{IncompleteReason, MessageResp, MessageSearch, PluginSearch, PluginSearchHit, PluginSearchPage};
use crate::error::ApiError;
use crate::limits::{PLUGIN_SEARCH_BYTES_MAX, PLUGIN_SEARCH_LIMIT_MAX, PLUGIN_SEARCH_TIME_LIMIT, SEARCH_LIMIT_DEFAULT};
use crate::node::Node;

/// A valid request.
#[derive(Debug)]
pub struct PluginQuery<'a> {
    params: &'a MessageSearch,
    filter: pb::TextFilter,
    is_text_cut: bool,
    page: usize,
    limit: usize,
    /// Fields of the payload that are returned as HTML, with the words to mark.
    highlights: BTreeMap<&'a str, Words>,
}

impl<'a> PluginQuery<'a> {
    /// Validates the two parts of a request.
    ///
    /// # Errors
    /// Status 400.
    pub fn new(shared: &'a MessageSearch, request: &'a PluginSearch) -> Result<Self, ApiError> {
        let mut filter = validate(shared)?.filter.unwrap_or_default();
        let mut highlights: BTreeMap<_, _> =
            request.highlights.iter().map(|name| (field_name(name), Words::default())).collect();
        let mut is_text_cut = false;
        for (name, text) in request.payload.0.iter().filter(|(_, text)| !text.trim().is_empty()) {
            // The apps show an error for every refusal, so a long text is cut.
            let text = text.trim();
            is_text_cut |= text.len() > QUERY_BYTES_MAX;
            let text = (0..=QUERY_BYTES_MAX).rev().find_map(|end| text.get(..end)).unwrap_or_default();
            let name = name.to_ascii_lowercase();
            let words = parse_words(text)?;
            match name.as_str() {
                "content" => text.clone_into(&mut filter.content),
                "name" => text.clone_into(&mut filter.name),
                _ => return Err(invalid("payload: only the fields content and name can be searched")),
            }
            if let Some(marked) = highlights.get_mut(name.as_str()) {
                *marked = words;
            }
        }
        // COMPAT: a limit above the maximum also means the default.
        let limit = usize::try_from(shared.limit).ok().filter(|limit| (1..=PLUGIN_SEARCH_LIMIT_MAX).contains(limit));
        let limit = limit.unwrap_or(SEARCH_LIMIT_DEFAULT as usize);
        Ok(Self {
            params: shared,
            filter,
            is_text_cut,
            page: usize::try_from(request.page).unwrap_or(0).max(1),
            limit,
            highlights,
        })
    }

    /// Searches the chats that `list_chats` returns, unless a newer search replaces this one.
    ///
    /// # Errors
    /// Status 503, and the errors of `list_chats`.
    pub async fn run(
        &self,
        node: &dyn Node,
        type_ahead: &TypeAhead,
        list_chats: impl Future<Output = Result<Chats, ApiError>>,
    ) -> Result<PluginSearchPage, ApiError> {
        let MessageSearch { uid, channel_id, channel_type, .. } = self.params;
        let pb::TextFilter { text, content, name, from_uid, payload_types, topic, start_time_s, end_time_s } =
            &self.filter;
        let filters = (channel_id, channel_type, from_uid, payload_types, topic, start_time_s, end_time_s);
        let scope = (filters, self.page, self.limit, self.highlights.keys().collect::<Vec<_>>());
        let key = SearchKey { uid, scope, text: format!("{text}\n{content}\n{name}") };
        let search = |mut permit| async move { self.read_page(node, &mut permit, list_chats.await?).await };
        Ok(type_ahead.run(key, search).await?.unwrap_or_else(|| self.empty_page(vec![IncompleteReason::Replaced])))
    }

    fn empty_page(&self, incomplete_reasons: Vec<IncompleteReason>) -> PluginSearchPage {
        let limit = self.limit;
        let page = self.page;
        let incomplete = !incomplete_reasons.is_empty();
        PluginSearchPage { cost: 0, total: 0, limit, page, messages: Vec::new(), incomplete, incomplete_reasons }
    }

    /// Searches from the newest message until the requested page is full. The caller cannot continue a search, and
    /// takes a short page for the last one, so this may send several requests to the cluster.
    async fn read_page(
        &self,
        node: &dyn Node,
        permit: &mut SearchPermit,
        mut chats: Chats,
    ) -> Result<PluginSearchPage, ApiError> {
        // COMPAT: TangSengDaoDao deletes a conversation to close its window, and still shows the history.
        chats.views.iter_mut().for_each(|view| view.deleted_seq = 0);
        let channels = readable_channels(node, &self.params.uid, &chats.views).await?;
        let started = Instant::now();
        let page_start = (self.page - 1).saturating_mul(self.limit);
        let page_end = self.page.saturating_mul(self.limit);
        let mut request = pb::TextSearchRequest { channels, filter: Some(self.filter.clone()), ..Default::default() };
        let mut hits = Vec::new();
        let mut total = 0;
        let mut skipped_large = false;
        loop {
            let remaining = PLUGIN_SEARCH_TIME_LIMIT.saturating_sub(started.elapsed());
            if remaining.is_zero() || total == page_end || size_bytes(&hits) > PLUGIN_SEARCH_BYTES_MAX {
                break;
            }
            request.timeout_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX).max(1);
            request.limit = u32::try_from((page_end - total).min(PLUGIN_SEARCH_LIMIT_MAX)).unwrap_or(1);
            let reply = run_for_user(node, permit, request.clone()).await?;
            let skipped = page_start.saturating_sub(total);
            total += reply.hits.len();
            skipped_large |= reply.skipped_large;
            hits.extend(reply.hits.into_iter().skip(skipped));
            request.cursor = reply.next;
            if reply.next.is_none() {
                break;
            }
        }
        let messages = self.render(&hits).await?;
        let has_more = request.cursor.is_some();
        let reasons = select_reasons([
            (IncompleteReason::PageLimit, (has_more && total < page_end) || messages.len() < hits.len()),
            (IncompleteReason::TooManyChats, chats.is_truncated),
            (IncompleteReason::MessageTooLarge, skipped_large),
            (IncompleteReason::TextTooLong, self.is_text_cut),
        ]);
        Ok(PluginSearchPage {
            cost: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
            total: total + usize::from(has_more),
            messages,
            ..self.empty_page(reasons)
        })
    }

    /// Converts hits up to the size limit.
    async fn render(&self, hits: &[pb::TextHit]) -> Result<Vec<PluginSearchHit>, ApiError> {
        let mut rendered = Vec::new();
        let mut bytes = 0;
        for (_, message) in decode_hits(&self.params.uid, hits).await.map_err(to_unavailable(UNAVAILABLE))? {
            let hit = self.to_hit(message);
            bytes += hit.payload.as_ref().map_or(0, String::len);
            bytes += hit.payload_json.as_ref().map_or(0, |json| json.get().len());
            if bytes > PLUGIN_SEARCH_BYTES_MAX {
                break;
            }
            rendered.push(hit);
            // Other requests share this thread.
            tokio::task::yield_now().await;
        }
        Ok(rendered)
    }

    fn to_hit(&self, message: MessageResp) -> PluginSearchHit {
        let payload_json = highlight_payload(&message.payload, &self.highlights);
        PluginSearchHit {
            message_id: message.message_id,
            message_idstr: message.message_idstr,
            message_seq: message.message_seq,
            client_msg_no: message.client_msg_no,
            from_uid: message.from_uid,
            channel_id: message.channel_id,
            channel_type: message.channel_type,
            payload: payload_json.as_ref().map(|json| STANDARD.encode(json.get())),
            payload_json,
            topic: message.topic,
            timestamp: message.timestamp,
        }
    }
}

fn field_name(name: &str) -> &str {
    name.strip_prefix("payload.").unwrap_or(name)
}
