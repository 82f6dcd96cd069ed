//! Handles the forms with which operators change channels. The handlers call the same functions as the HTTP API.

use axum::extract::{FromRef, FromRequest, Request, State};
use axum::response::Response;
use wk_business::audit_actions::{Action, Details, Users};
use wk_business::channels::{self, ChannelTarget, ListOp};
use wk_business::dto::{
    Allowlist, Blob, ChannelCreate, ClearMessages, Denylist, MessageSend, SendHeader, SubscriberAdd, SubscriberRemove,
};
use wk_business::error::{ApiError, internal_error};
use wk_business::restrictions::{RestrictionKind, store};
use wk_business::retention;
use wk_business::sending::{self, SendResponse};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::has_special_chars;
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX};

use super::detail::{USER_LISTS, reveal_token};
use super::name::ChannelName;
use super::texts::ChannelTexts;
use crate::names::display_name;
use crate::pages::context::PostedForm;
use crate::pages::refusals::{RefusalContext, describe_refusal};
use crate::pages::{Pages, action_text, restrictions};

/// Right that all these changes need (`PageContext::can_change`).
const REQUIRED_RIGHT: &str = "*";

/// A form that changes a channel, sent by an operator who has [`REQUIRED_RIGHT`].
pub(super) struct ChannelForm {
    form: PostedForm,
    name: ChannelName,
    t: ChannelTexts,
}

impl<S> FromRequest<S> for ChannelForm
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let form = PostedForm::from_request(request, state).await?;
        if let Some(refusal) = form.check_right(REQUIRED_RIGHT) {
            return Err(refusal);
        }
        let t = ChannelTexts(form.ctx.t);
        match channel_from_form(&form) {
            Some(name) => Ok(Self { form, name, t }),
            None => Err(form.redirect_back(t.invalid_id())),
        }
    }
}

/// Reads the channel from a form.
fn channel_from_form(form: &PostedForm) -> Option<ChannelName> {
    ChannelName::parse(form.field("kind"), form.field("id").trim())
}

/// Redirects back with the result.
fn audit_outcome(form: &PostedForm, action: &Action, outcome: Result<String, ApiError>) -> Response {
    form.audit_and_redirect(action, &outcome.unwrap_or_else(|err| ChannelTexts(form.ctx.t).failed(err)))
}

/// Reads a list of users, one for each line.
fn parse_uids(text: &str) -> Vec<String> {
    text.lines().map(str::trim).filter(|uid| !uid.is_empty()).map(str::to_owned).collect()
}

pub(super) async fn create(State(pages): State<Pages>, ChannelForm { form, name, t }: ChannelForm) -> Response {
    let action = Action::MakeChannel { channel: name.to_audit_channel() };
    if name.id.len() > ID_BYTES_MAX || has_special_chars(&name.id) {
        return form.redirect_back(t.invalid_id());
    }
    let node = &*pages.node;
    match ChannelTarget::new_unvalidated(&name.id, name.kind.0).read_info(node).await {
        Ok(None) => {}
        Ok(Some(_)) => return form.audit_and_redirect_to(&name.href(), &action, &t.already_exists(name.title(t))),
        // Creating a channel that exists would reset its flags.
        Err(err) => return audit_outcome(&form, &action, Err(internal_error("查询频道失败！", &err))),
    }
    let request = ChannelCreate {
        channel_id: name.id.clone(),
        channel_type: name.kind.0,
        subscribers: parse_uids(form.field("users")),
        ..ChannelCreate::default()
    };
    match channels::create(node, request).await {
        Ok(_) => form.audit_and_redirect_to(&name.href(), &action, &t.created(name.title(t))),
        Err(err) => form.audit_and_redirect(&action, &t.failed(err)),
    }
}

/// Adds users to a list of a channel, or removes them.
pub(super) async fn change_members(State(pages): State<Pages>, ChannelForm { form, name, t }: ChannelForm) -> Response {
    // A user selected with a click is in a field of its own, because the name may contain any characters.
    let clicked_uid = form.field("user");
    let uids = if clicked_uid.is_empty() { parse_uids(form.field("users")) } else { vec![clicked_uid.to_owned()] };
    let list = form.field("list");
    let add = form.field("do") != "remove";
    if uids.is_empty() {
        return form.redirect_back(t.no_uids_given());
    }
    let channel = name.to_audit_channel();
    let users = Users::from_uids(&uids);
    let action = if add {
        Action::AddTo { list: list.into(), channel, users }
    } else {
        Action::RemoveFrom { list: list.into(), channel, users }
    };
    let count = t.count(u64::try_from(uids.len()).unwrap_or(0));
    let node = &*pages.node;
    let channel_id = name.id.clone();
    let channel_type = name.kind.0;
    let op = if add { ListOp::Add } else { ListOp::Remove };
    let changed = match USER_LISTS.iter().find(|(name, _)| *name == list).map(|(_, list)| *list) {
        Some(pb::List::Allow) => {
            channels::update_allowlist(node, op, Allowlist { channel_id, channel_type, uids }).await
        }
        Some(pb::List::Deny) => channels::update_denylist(node, op, Denylist { channel_id, channel_type, uids }).await,
        _ if add => {
            let request = SubscriberAdd { channel_id, channel_type, subscribers: uids, ..SubscriberAdd::default() };
            channels::add_subscribers(node, request).await
        }
        _ => {
            let request =
                SubscriberRemove { channel_id, channel_type, subscribers: uids, ..SubscriberRemove::default() };
            channels::remove_subscribers(node, request).await
        }
    };
    let title = name.title(t);
    audit_outcome(&form, &action, changed.map(|_| if add { t.added(count, title) } else { t.removed(count, title) }))
}

pub(super) async fn send(State(pages): State<Pages>, ChannelForm { form, name, t }: ChannelForm) -> Response {
    let text = form.field("text");
    let from = form.field("from").trim();
    // In a personal chat, the message goes from one user to the other.
    let (from, to) = name.user_pair().map_or((from, &*name.id), |(a, b)| if from == b { (b, a) } else { (a, b) });
    let action = Action::Send { channel: name.to_audit_channel(), sender: from.into() };
    let payload = serde_json::json!({ "type": 1, "content": text }).to_string().into_bytes();
    if text.trim().is_empty() {
        return form.redirect_back(t.empty_text());
    }
    if payload.len() > PAYLOAD_BYTES_MAX {
        return form.redirect_back(t.text_too_long());
    }
    let request = MessageSend {
        header: SendHeader::default(),
        from_uid: from.to_owned(),
        channel_id: to.to_owned(),
        channel_type: name.kind.0,
        // The form carries a unique number, so that a form that is sent twice creates only one message.
        client_msg_no: form.field("number").to_owned(),
        payload: Blob(payload),
        ..MessageSend::default()
    };
    let describe = |sent: SendResponse| match sent.refusal_reason() {
        Some(reason) => {
            t.failed(describe_refusal(form.ctx.t, reason, RefusalContext { sender: from, channel: to, refused_by: "" }))
        }
        None => t.sent(name.title(t)),
    };
    let sent = sending::send(&*pages.node, request).await;
    audit_outcome(&form, &action, sent.map(describe))
}

/// Bans a channel, or lifts the ban.
pub(super) async fn ban(State(pages): State<Pages>, ChannelForm { form, name, t }: ChannelForm) -> Response {
    let should_ban = form.field("do") != "allow";
    let channel = name.to_audit_channel();
    let title = name.title(t);
    let action = if should_ban {
        Action::BanChannel { channel, term: action_text::restriction_terms_from_form(&form) }
    } else {
        Action::UnbanChannel { channel }
    };
    let restriction = if should_ban {
        match restrictions::parse_restriction(&form) {
            Ok(restriction) => Some(restriction),
            Err(reason) => return form.audit_and_redirect(&action, &t.restriction_invalid(reason)),
        }
    } else {
        None
    };
    let result =
        store(&*pages.node, RestrictionKind::Ban, ChannelTarget::new_unvalidated(&name.id, name.kind.0), restriction)
            .await;
    let result = result.map_err(|err| internal_error("更新频道信息失败！", &err));
    audit_outcome(
        &form,
        &action,
        result.map(|()| if should_ban { t.ban_done(title) } else { t.unban_channel_done(title) }),
    )
}

pub(super) async fn delete(State(pages): State<Pages>, ChannelForm { form, name, t }: ChannelForm) -> Response {
    let days = form.field("days");
    let channel = name.to_audit_channel();
    let action = match days {
        "all" => Action::DeleteMessages { channel, with: Details::default() },
        days => Action::DeleteOldMessages { channel, days: days.into() },
    };
    // An invalid age deletes nothing.
    let age: Option<i64> = if days == "all" { None } else { Some(days.parse().unwrap_or(i64::MAX)) };
    if !name.is_confirmed(form.field("word")) {
        // Keep the dialog open, with the selected age.
        let to = form.field("to");
        let dialog: String = form_urlencoded::byte_serialize(format!("delete {days}").as_bytes()).collect();
        let to = format!("{to}{}ask={dialog}", if to.contains('?') { '&' } else { '?' });
        return form.ctx.redirect_with_flash(&to, &t.not_confirmed(display_name(name.confirmation_text())));
    }
    let (login_uid, channel_id) = name.user_pair().unwrap_or(("", &name.id));
    let request = ClearMessages {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: name.kind.0,
        before_seq: None,
        before_time: age.map(|days| (unix_ms() / 1000).saturating_sub(days.saturating_mul(86_400)).max(0)),
    };
    let deleted = retention::clear(&*pages.node, request).await;
    audit_outcome(&form, &action, deleted.map(|result| t.deleted(t.count(result.deleted), name.title(t))))
}

/// Shows the texts of one channel to an operator who may read them. This is recorded in the audit log.
pub(super) async fn reveal_content(State(pages): State<Pages>, form: PostedForm) -> Response {
    let t = ChannelTexts(form.ctx.t);
    let Some(name) = channel_from_form(&form) else { return form.redirect_back(t.invalid_id()) };
    let action = Action::ReadTexts { channel: name.to_audit_channel() };
    if !form.ctx.can_read_messages() {
        return form.audit_and_redirect(&action, t.content_forbidden());
    }
    let to = form.field("to");
    let token = reveal_token(&pages, &form.ctx, &name);
    let to = format!("{to}{}texts={token}", if to.contains('?') { '&' } else { '?' });
    form.audit_and_redirect_to(&to, &action, &t.content_revealed(name.title(t)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_one_uid_per_line() {
        assert_eq!(parse_uids(" ann \r\n\n<b>\nben cat\n"), ["ann", "<b>", "ben cat"]);
    }
}
