//! The list of channels, sorted by their newest message if that is cheap, else by id.

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use prost::Message as _;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::NodeError;
use wk_business::text::{hex, unix_ms};
use wk_proto::cluster::v1 as pb;
use wk_types::BUCKETS;
use wk_types::channel::person_channel_id;

use super::name::{Name, type_name};
use super::texts::Words;
use super::{Asked, ROWS};
use crate::pages::Pages;
use crate::pages::visit::Visit;

/// Channel types in the filter.
const TYPES: std::ops::RangeInclusive<u8> = 1..=12;

#[derive(Template)]
#[template(path = "channels.html", blocks = ["away"])]
struct List<'a> {
    v: &'a Visit,
    t: Words,
    asked: &'a Asked,
    /// Search text.
    q: &'a str,
    kind: u8,
    types: Vec<(u8, String)>,
    found: Listing,
}

enum Listing {
    Rows(Rows),
    /// The cluster daemon does not answer.
    Away,
    /// The cluster daemon is older than this process.
    Old,
}

impl Listing {
    fn is_old(&self) -> bool {
        matches!(self, Self::Old)
    }
}

struct Rows {
    rows: Vec<Row>,
    /// Start of the next page. Empty: there is none.
    next: String,
    by_id: bool,
    /// Time ran out before all channels were checked, so the next page may have rows even if this one has none.
    partial: bool,
    /// Number of hidden channels of the chat demo.
    of_demo: u64,
}

struct Row {
    name: Name,
    members: u64,
    messages: u64,
    /// Time of the newest message. 0: there is none. Unit: ms since 1970.
    last_ms: i64,
    info: pb::ChannelInfoRow,
}

pub(super) async fn show(State(pages): State<Pages>, v: Visit) -> Response {
    let (asked, t) = (Asked::of(&v), Words(v.t));
    let (q, kind) = (asked.get("q").trim(), asked.get("type").parse().unwrap_or(0));
    let found = match timeout(PAGE_DEADLINE, find(&pages, q, kind, asked.get("after"), !asked.get("demo").is_empty())).await {
        Ok(Ok(rows)) => Listing::Rows(rows),
        Ok(Err(NodeError::OlderCluster)) => Listing::Old,
        Ok(Err(err)) => {
            tracing::debug!(%err, "list of channels");
            Listing::Away
        }
        Err(_) => Listing::Away,
    };
    if v.is_part("away") && matches!(found, Listing::Rows(_)) {
        return StatusCode::RESET_CONTENT.into_response();
    }
    let types = TYPES.map(|kind| (kind, type_name(kind, t))).collect();
    let page = List { v: &v, t, asked: &asked, q, kind, types, found };
    v.show(&page, &[("away", &|| page.as_away().render())])
}

/// Reads a page of the list. `demo`: includes the channels of the chat demo, which would fill the first pages.
async fn find(pages: &Pages, q: &str, kind: u8, after: &str, demo: bool) -> Result<Rows, NodeError> {
    let request = pb::ChannelsRequest {
        after: unhex(after),
        limit: ROWS,
        prefix: q.to_owned(),
        through: Some(u32::from(BUCKETS) - 1),
        r#type: kind.into(),
        newest: true,
        without_demo: q.is_empty() && !demo,
        ..Default::default()
    };
    // If the previous page was sorted by id, this page must be too: a page position is valid only for one sort order.
    let newest = if after.starts_with(BY_ID) { None } else { newest(pages, request.clone()).await? };
    let by_id = newest.is_none();
    let reply = match newest {
        Some(reply) => reply,
        None => pages.monitor.channels(pb::ChannelsRequest { newest: false, ..request }).await?,
    };
    let pair = pair(q).filter(|_| after.is_empty() && [0, 1].contains(&kind));
    let names = pair.into_iter().chain(reply.channels.into_iter().map(Name::of_reference)).collect::<Vec<_>>();
    let (partial, of_demo) = (reply.partial, reply.of_demo);
    let mut rows = rows(pages, names).await?;
    // The search text was two names. Show their channel only if it has messages.
    rows.retain(|row| row.name.pair().is_none() || row.last_ms > 0);
    let next = if reply.next.is_empty() { String::new() } else { format!("{}{}", if by_id { BY_ID } else { "" }, hex(&reply.next)) };
    Ok(Rows { rows, next, by_id, partial, of_demo })
}

/// Prefix of the position of a page that is sorted by id.
const BY_ID: &str = "id-";

/// Reads a page sorted by the newest message. `None`: there are too many channels to sort, or the cluster is overloaded.
async fn newest(pages: &Pages, request: pb::ChannelsRequest) -> Result<Option<pb::ChannelsReply>, NodeError> {
    match pages.monitor.channels(request).await {
        Err(NodeError::Cluster(err)) if matches!(err.code(), pb::Code::TooLarge | pb::Code::Overloaded) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns the person channel if the search text is two names.
fn pair(q: &str) -> Option<Name> {
    let mut names = q.split(['@', ' ', '·']).filter(|name| !name.is_empty());
    match (names.next(), names.next(), names.next()) {
        (Some(a), Some(b), None) => Name::of("1", &person_channel_id(a, b)),
        _ => None,
    }
}

fn unhex(text: &str) -> Vec<u8> {
    let text = text.strip_prefix(BY_ID).unwrap_or(text).as_bytes();
    text.chunks(2).map_while(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

/// Reads the data of all rows with one request.
async fn rows(pages: &Pages, names: Vec<Name>) -> Result<Vec<Row>, NodeError> {
    use pb::query::Of;
    let of = |name: &Name| {
        let head = pb::HeadOf { channel: Some(name.reference()), ..Default::default() };
        let members = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(name.reference()) };
        let row = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: name.id.clone(), sub: name.kind.0.into() };
        [Of::Head(head), Of::Count(members), Of::Row(row)].map(|of| pb::Query { of: Some(of) })
    };
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let answers = pages.node.lookup(names.iter().flat_map(of).collect()).await?;
    let row = |(name, answers): (Name, &[pb::Answer])| {
        let [head, members, row] = answers else { return None };
        let kept = head.head.unwrap_or_default();
        Some(Row {
            members: if name.pair().is_some() { 2 } else { members.number },
            messages: super::one::kept(&kept),
            last_ms: kept.last_ms,
            info: row.value.as_ref().and_then(|row| pb::ChannelInfoRow::decode(&**row).ok()).unwrap_or_default().at(unix_ms()),
            name,
        })
    };
    Ok(names.into_iter().zip(answers.chunks(3)).filter_map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_names_are_a_channel() {
        for text in ["ann ben", "ben@ann", "ann · ben"] {
            assert_eq!(pair(text), Name::of("1", "ann@ben"), "{text}");
        }
        assert_eq!([pair("ann"), pair("a b c"), pair(""), pair("@")], [None, None, None, None]);
    }

    #[test]
    fn places_survive_an_address() {
        let place = [0, 2, b'g', 0xff];
        assert_eq!(unhex(&hex(&place)), place);
        assert_eq!(unhex(&format!("{BY_ID}{}", hex(&place))), place);
        assert_eq!([unhex(""), unhex("é"), unhex("zz")], [[0_u8; 0]; 3]);
    }
}
