//! Routes of the demo that do the work of an application's backend: new users, histories, conversations, edits, read positions.
//!
//! User and channel always come from the session of the key, never from the body of a request.

use std::io;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tokio::time::timeout;
use wk_business::changes::{self, Author};
use wk_business::dto::{
    ChannelName, ConversationsOfChannels, CountReaders, Decode, MessageSync, MessageUpdate, MessageUpdates, SetUnread, decode,
};
use wk_business::error::{ApiError, DISK_FULL, json};
use wk_business::limits::REQUEST_DEADLINE;
use wk_business::text::{hex, unix_ms};
use wk_business::{conversations as talks, history as log};
use wk_manager::pages::lang::Lang;
use wk_manager::pages::visit::Look;
use wk_types::ChannelType;
use wk_types::demo::{NAMES, SESSION_DIGITS, name};

use super::parts::stopped;
use super::people::{ASSISTANT, TEAM, make};
use super::sessions::{AddError, visitor};
use super::{Demo, Person, assistant};
use crate::http::status::Phase;
use crate::limits::{DEMO_FRAME_BYTES_MAX, DEMO_HISTORY_MAX, DEMO_SESSION_S};

type Answer = Result<Response, ApiError>;

/// A new session, for the page.
#[derive(Debug, Serialize)]
struct Begun {
    session: String,
    /// Key for these routes, and token of both users.
    key: String,
}

/// Creates a session with two users and a group.
pub(super) async fn begin(State(demo): State<Demo>, request: Request) -> Answer {
    let (parts, _) = request.into_parts();
    // Otherwise another site could use up the sessions through the browsers of its visitors.
    if parts.headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin") {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    let stopped = stopped(&demo.api.table.get());
    if !stopped.is_empty() {
        return Ok((StatusCode::FAILED_DEPENDENCY, stopped).into_response());
    }
    if demo.api.gate.phase() != Phase::Open {
        return Err(ApiError::Unavailable("server is starting"));
    }
    let mut random = [0; SESSION_DIGITS / 2];
    getrandom::fill(&mut random).map_err(|_| ApiError::Unavailable("no randomness"))?;
    let session = hex(&random);
    let sessions = demo.sessions.clone();
    let id = session.clone();
    let of = visitor(Look::of(&parts, &demo.api.config.proxies).from);
    let added = tokio::task::spawn_blocking(move || sessions.add(&id, of, unix_ms() / 1000)).await;
    match added {
        Ok(Ok(())) => {}
        // The text tells the page which limit was reached.
        Ok(Err(AddError::Full)) => return Ok((StatusCode::TOO_MANY_REQUESTS, "all").into_response()),
        Ok(Err(AddError::FullOfVisitor)) => return Ok((StatusCode::TOO_MANY_REQUESTS, "own").into_response()),
        Ok(Err(AddError::Write(err))) if err.kind() == io::ErrorKind::StorageFull => return Ok(no_room()),
        failed => {
            tracing::warn!(?failed, "cannot save a demo session");
            return Err(ApiError::Unavailable("the data folder cannot be written"));
        }
    }
    let key = demo.key(&session);
    if let Err(err) = make(&*demo.api.node, &session, &key).await {
        tracing::warn!(%err, "cannot create the users of a demo session");
        let (sessions, id) = (demo.sessions.clone(), session.clone());
        let ended = tokio::task::spawn_blocking(move || sessions.end(&id)).await;
        tracing::debug!(?ended, "the incomplete session will be removed with the expired ones");
        return if err == ApiError::text(DISK_FULL) { Ok(no_room()) } else { Err(err) };
    }
    Ok(json(StatusCode::OK, &Begun { session, key }))
}

/// Answer when the disk is full.
fn no_room() -> Response {
    StatusCode::INSUFFICIENT_STORAGE.into_response()
}

/// Returns the channel of this person with `with`.
fn channel(person: &Person, with: &str) -> ChannelName {
    let kind = if with == TEAM { ChannelType::GROUP } else { ChannelType::PERSON };
    ChannelName { channel_id: name(with, &person.session), channel_type: kind.0 }
}

/// Returns the channel that a request names.
fn asked(person: &Person) -> Result<ChannelName, ApiError> {
    let with = NAMES.into_iter().find(|with| *with == person.asked("with") && *with != person.who);
    with.map(|with| channel(person, with)).ok_or(ApiError::text("with: ann, ben, team or assistant"))
}

/// Returns all conversations with their newest messages and unread counts.
pub(super) async fn conversations(State(demo): State<Demo>, person: Person) -> Answer {
    let channels = NAMES.into_iter().filter(|with| *with != person.who).map(|with| channel(&person, with)).collect();
    let request = ConversationsOfChannels { uid: person.uid(), channels, msg_count: DEMO_HISTORY_MAX / 2 };
    Ok(json(StatusCode::OK, &talks::sync_channels(&*demo.api.node, &demo.api.turns, request).await?))
}

/// Returns messages from a sequence on, oldest first.
pub(super) async fn history(State(demo): State<Demo>, person: Person) -> Answer {
    let ChannelName { channel_id, channel_type } = asked(&person)?;
    let request = MessageSync {
        login_uid: person.uid(),
        channel_id,
        channel_type,
        start_message_seq: person.asked("from").parse().unwrap_or(1),
        limit: DEMO_HISTORY_MAX,
        pull_mode: 1,
        ..MessageSync::default()
    };
    Ok(json(StatusCode::OK, &log::sync(&*demo.api.node, request).await?))
}

/// Moves the read position to the sequence `to`. Without it, everything is read.
pub(super) async fn read(State(demo): State<Demo>, person: Person) -> Answer {
    read_up_to(&demo, person.uid(), asked(&person)?, &person).await
}

/// Like [`read`], for the assistant in the group.
pub(super) async fn assistant_reads(State(demo): State<Demo>, person: Person) -> Answer {
    read_up_to(&demo, name(ASSISTANT, &person.session), channel(&person, TEAM), &person).await
}

async fn read_up_to(demo: &Demo, uid: String, ChannelName { channel_id, channel_type }: ChannelName, person: &Person) -> Answer {
    let request = SetUnread { uid, channel_id, channel_type, unread: 0, read_to_msg_seq: person.asked("to").parse().ok() };
    Ok(json(StatusCode::OK, &talks::set_unread(&*demo.api.node, request).await?))
}

/// Decodes a body of the business API. It may be as large as a frame, because an edit carries a whole message.
async fn decoded<T: Decode>(body: Body) -> Result<T, ApiError> {
    let bytes = timeout(REQUEST_DEADLINE, to_bytes(body, DEMO_FRAME_BYTES_MAX)).await;
    let bytes = bytes.map_err(|_| ApiError::Unavailable("the body did not arrive in time"))?.map_err(|_| ApiError::TooLarge)?;
    decode(&bytes).map_err(|err| ApiError::from(err).coded())
}

/// `POST /message/update`: edits or recalls one of the person's own messages.
pub(super) async fn update(State(demo): State<Demo>, person: Person, body: Body) -> Answer {
    let (ChannelName { channel_id, channel_type }, uid) = (asked(&person)?, person.uid());
    let request = MessageUpdate { login_uid: uid.clone(), channel_id, channel_type, ..decoded(body).await? };
    let author = Author { uid: &uid, within: Duration::from_secs(DEMO_SESSION_S.unsigned_abs()) };
    Ok(json(StatusCode::OK, &changes::update(&*demo.api.node, request, Some(author)).await.map_err(ApiError::coded)?))
}

/// `POST /channel/messageupdates`: returns the messages that were edited after a cursor.
pub(super) async fn updates(State(demo): State<Demo>, person: Person, body: Body) -> Answer {
    let ChannelName { channel_id, channel_type } = asked(&person)?;
    let request = MessageUpdates { login_uid: person.uid(), channel_id, channel_type, limit: 0, ..decoded(body).await? };
    Ok(json(StatusCode::OK, &changes::list(&*demo.api.node, request).await?))
}

/// `POST /message/readers`: counts the readers of messages.
pub(super) async fn readers(State(demo): State<Demo>, person: Person, body: Body) -> Answer {
    let ChannelName { channel_id, channel_type } = asked(&person)?;
    let request = CountReaders { login_uid: person.uid(), channel_id, channel_type, ..decoded(body).await? };
    Ok(json(StatusCode::OK, &talks::readers::count_readers(&*demo.api.node, request).await?))
}

/// Lets the assistant answer. The person's clients get the text word by word.
pub(super) async fn ask(State(demo): State<Demo>, headers: HeaderMap, person: Person) -> Answer {
    let asked = headers.get(header::ACCEPT_LANGUAGE).and_then(|value| value.to_str().ok()).and_then(Lang::parse);
    let lang = Lang::parse(person.asked("lang")).or(asked).unwrap_or(Lang::English);
    let number = assistant::begin(&demo, &person, lang).await?;
    Ok(json(StatusCode::OK, &serde_json::json!({ "clientMsgNo": number })))
}
