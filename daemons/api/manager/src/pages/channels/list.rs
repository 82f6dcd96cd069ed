//! The list of channels, sorted by their newest message if that is cheap, else by id.

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use prost::Message as _;
use tokio::time::timeout;
use wk_business::infra::text::hex;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::NodeError;
use wk_business::node::queries::lookup_all;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::OkOrReport as _;
use wk_types::BUCKETS;
use wk_types::channel::person_channel_id;

use super::name::{ChannelName, type_name};
use super::texts::ChannelTexts;
use super::{PAGE_ROWS, PageUrl};
use crate::pages::Pages;
use crate::pages::context::PageContext;

/// Channel types in the filter.
const CHANNEL_TYPES: std::ops::RangeInclusive<u8> = 1..=12;

#[derive(Template)]
#[template(path = "channels.html", blocks = ["unavailable"])]
struct ChannelListPage<'a> {
    ctx: &'a PageContext,
    t: ChannelTexts,
    url: &'a PageUrl,
    /// Search text.
    search: &'a str,
    type_filter: u8,
    types: Vec<(u8, String)>,
    listing: Listing,
}

enum Listing {
    Rows(RowPage),
    /// The cluster daemon does not answer.
    Unavailable,
}

struct RowPage {
    rows: Vec<ChannelRow>,
    /// Start of the next page. Empty: there is none.
    next: String,
    sorted_by_id: bool,
    /// Time ran out before all channels were checked, so the next page may have rows even if this one has none.
    partial: bool,
    /// Number of hidden channels of the chat demo.
    hidden_demo_count: u64,
}

struct ChannelRow {
    name: ChannelName,
    members: u64,
    messages: u64,
    /// Time of the newest message. 0: there is none. Unit: ms since 1970.
    last_ms: i64,
    info: pb::ChannelInfoRow,
}

pub(super) async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let url = PageUrl::from_context(&ctx);
    let t = ChannelTexts(ctx.t);
    let search = url.get("q").trim();
    let type_filter = url.get("type").parse().unwrap_or(0);
    let listing = match timeout(
        MANAGER_PAGE_DEADLINE,
        read_page(&pages, search, type_filter, url.get("after"), !url.get("demo").is_empty()),
    )
    .await
    {
        Ok(Ok(rows)) => Listing::Rows(rows),
        Ok(Err(err)) => {
            tracing::debug!(%err, "cannot list channels");
            Listing::Unavailable
        }
        Err(_) => Listing::Unavailable,
    };
    if ctx.is_part_requested("away") && matches!(listing, Listing::Rows(_)) {
        return StatusCode::RESET_CONTENT.into_response();
    }
    let types = CHANNEL_TYPES.map(|kind| (kind, type_name(kind, t))).collect();
    let page = ChannelListPage { ctx: &ctx, t, url: &url, search, type_filter, types, listing };
    ctx.render(&page, &[("away", &|| page.as_unavailable().render())])
}

/// Reads a page of the list. `include_demo`: includes the channels of the chat demo, which would fill the first pages.
async fn read_page(
    pages: &Pages,
    search: &str,
    kind: u8,
    after: &str,
    include_demo: bool,
) -> Result<RowPage, NodeError> {
    let request = pb::ChannelsRequest {
        after: decode_cursor(after),
        limit: PAGE_ROWS,
        prefix: search.to_owned(),
        last_bucket: Some(u32::from(BUCKETS) - 1),
        r#type: kind.into(),
        newest: true,
        without_demo: search.is_empty() && !include_demo,
        ..Default::default()
    };
    // If the previous page was sorted by id, this page must be too: a page position is valid only for one sort order.
    let newest =
        if after.starts_with(BY_ID_CURSOR_PREFIX) { None } else { read_newest_first(pages, request.clone()).await? };
    let sorted_by_id = newest.is_none();
    let reply = match newest {
        Some(reply) => reply,
        None => pages.node.call(pb::ChannelsRequest { newest: false, ..request }).await?,
    };
    let pair = if after.is_empty() && [0, 1].contains(&kind) { parse_user_pair(search) } else { None };
    let names = pair.into_iter().chain(reply.channels.into_iter().map(ChannelName::from_ref)).collect::<Vec<_>>();
    let partial = reply.partial;
    let hidden_demo_count = reply.demo_count;
    let mut rows = load_rows(pages, names).await?;
    // The search text was two names. Show their channel only if it has messages.
    rows.retain(|row| row.name.user_pair().is_none() || row.last_ms > 0);
    let next = if reply.next.is_empty() {
        String::new()
    } else {
        format!("{}{}", if sorted_by_id { BY_ID_CURSOR_PREFIX } else { "" }, hex(&reply.next))
    };
    Ok(RowPage { rows, next, sorted_by_id, partial, hidden_demo_count })
}

/// Prefix of the position of a page that is sorted by id.
const BY_ID_CURSOR_PREFIX: &str = "id-";

/// Reads a page sorted by the newest message. `None`: there are too many channels to sort, or the cluster is
/// overloaded.
async fn read_newest_first(
    pages: &Pages,
    request: pb::ChannelsRequest,
) -> Result<Option<pb::ChannelsReply>, NodeError> {
    match pages.node.call(request).await {
        Err(NodeError::Cluster(err)) if matches!(err.code(), pb::Code::TooLarge | pb::Code::Overloaded) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns the person channel if the search text is two names.
fn parse_user_pair(search: &str) -> Option<ChannelName> {
    let mut names = search.split(['@', ' ', '·']).filter(|name| !name.is_empty());
    match (names.next(), names.next(), names.next()) {
        (Some(a), Some(b), None) => ChannelName::parse("1", &person_channel_id(a, b)),
        _ => None,
    }
}

fn decode_cursor(text: &str) -> Vec<u8> {
    let text = text.strip_prefix(BY_ID_CURSOR_PREFIX).unwrap_or(text).as_bytes();
    text.chunks(2).map_while(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// Reads the data of all rows with one request.
async fn load_rows(pages: &Pages, names: Vec<ChannelName>) -> Result<Vec<ChannelRow>, NodeError> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let responses = lookup_all(&*pages.node, names.iter().flat_map(row_queries).collect()).await?;
    Ok(names
        .into_iter()
        .zip(responses.chunks(3))
        .filter_map(|(name, responses)| channel_row(name, responses))
        .collect())
}

/// Builds a row from the responses to [`row_queries`].
fn channel_row(name: ChannelName, responses: &[pb::QueryResult]) -> Option<ChannelRow> {
    let [head, members, row] = responses else { return None };
    let channel_head = head.head.unwrap_or_default();
    Some(ChannelRow {
        members: if name.user_pair().is_some() { 2 } else { members.number },
        messages: super::detail::message_count(&channel_head),
        last_ms: channel_head.last_ms,
        info: row
            .value
            .as_ref()
            .and_then(|row| pb::ChannelInfoRow::decode(&**row).ok_or_report_row("channel row", &name.id))
            .unwrap_or_default()
            .without_expired(unix_ms()),
        name,
    })
}

fn row_queries(name: &ChannelName) -> [pb::Query; 3] {
    use pb::query::Kind;
    let head = pb::HeadQuery { channel: Some(name.to_ref()), ..Default::default() };
    let members = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(name.to_ref()) };
    let row = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: name.id.clone(), sub: name.kind.0.into() };
    [Kind::Head(head), Kind::Count(members), Kind::Row(row)].map(|query| pb::Query { kind: Some(query) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_uids_name_a_person_channel() {
        for text in ["ann ben", "ben@ann", "ann · ben"] {
            assert_eq!(parse_user_pair(text), ChannelName::parse("1", "ann@ben"), "{text}");
        }
        assert_eq!(
            [parse_user_pair("ann"), parse_user_pair("a b c"), parse_user_pair(""), parse_user_pair("@")],
            [None, None, None, None]
        );
    }

    #[test]
    fn cursor_round_trips_through_the_url() {
        let cursor = [0, 2, b'g', 0xff];
        assert_eq!(decode_cursor(&hex(&cursor)), cursor);
        assert_eq!(decode_cursor(&format!("{BY_ID_CURSOR_PREFIX}{}", hex(&cursor))), cursor);
        assert_eq!([decode_cursor(""), decode_cursor("é"), decode_cursor("zz")], [[0_u8; 0]; 3]);
    }
}
