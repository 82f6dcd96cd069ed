//! Handles the forms that create, change and remove operators.

use axum::extract::State;
use axum::response::Response;
use wk_business::actions::Action;
use wk_business::operators::made::MadeError;
use wk_business::operators::manage::{is_name, is_password};
use wk_business::operators::rights::{NODE, OPERATORS, PEOPLE};
use wk_business::operators::{Origin, Refused, Rights, SignIn};
use wk_business::text::fnv1a64;

use super::{HERE, Lang, Pages, texts};
use crate::pages::login::{add_cookie, own_session};
use crate::pages::names::name;
use crate::pages::visit::Order;

texts! {
    operator_made(name) = "{name} may sign in now.", "{name} 现在可以登录。";
    operator_changed(name) = "{name} was changed.", "已修改 {name}。";
    operator_removed(name) = "{name} was removed.", "已移除 {name}。";
    password_changed = "Your password was changed.", "您的密码已更改。";
    password_not_yours = "Nothing was changed: this is not your password.", "未更改：当前密码不正确。";
    password_wait(time) = "Nothing was changed: too many attempts. Try again in {time}.", "未更改：尝试次数过多，请在 {time}后重试。";
    password_weak = "Nothing was changed: a password has 8 to 1,000 characters.", "未更改：密码须为 8 至 1,000 个字符。";
    name_odd = "Nothing was changed: a name has letters, digits, and . _ - @, 50 characters at most.", "未更改：用户名只能包含字母、数字和 . _ - @，最多 50 个字符。";
    name_taken(name) = "Nothing was changed: there is a {name} already.", "未更改：{name} 已存在。";
    operator_missing(name) = "Nothing was changed: {name} is defined in the configuration, or no longer exists.", "未更改：{name} 不是在此处创建的，或已被移除。";
    operator_last = "Nothing was changed: this is the last operator who may manage operators.", "未更改：没有其他人可以管理操作员。";
    operators_full = "Nothing was changed: there are 200 operators already.", "未更改：已有 200 名操作员。";
    operators_failed = "Nothing was changed: the list of operators cannot be read or written. The log of the api says why.", "未更改：无法读取或写入操作员列表，原因见 api 日志。";
}

/// Reads the selected rights from a form.
fn rights(order: &Order) -> Rights {
    let tasks: Vec<&str> = [NODE, PEOPLE, OPERATORS].into_iter().filter(|task| order.field(task) == "on").collect();
    Rights::to_tasks(&tasks, order.field("texts") == "on")
}

/// Says why a change failed.
fn why(t: Lang, who: &str, err: &MadeError) -> String {
    match err {
        MadeError::Taken => t.name_taken(name(who)),
        MadeError::Missing => t.operator_missing(name(who)),
        MadeError::Last => t.operator_last().to_owned(),
        MadeError::Many => t.operators_full().to_owned(),
        MadeError::File(cause) => {
            tracing::error!(%cause, "operators cannot be changed");
            t.operators_failed().to_owned()
        }
    }
}

/// Runs a change on a blocking thread, because hashing a password takes time.
async fn beside(pages: &Pages, change: impl FnOnce(&SignIn) -> Result<(), MadeError> + Send + 'static) -> Result<(), MadeError> {
    let sign_in = std::sync::Arc::clone(&pages.sign_in);
    tokio::task::spawn_blocking(move || change(&sign_in)).await.unwrap_or_else(|err| Err(std::io::Error::other(err).into()))
}

/// Redirects back to the dialog, with all fields filled in except the password.
fn again(order: &Order, ask: &str, said: &str) -> Response {
    let may: Vec<&str> = [NODE, PEOPLE, OPERATORS, "texts"].into_iter().filter(|task| order.field(task) == "on").collect();
    let start = format!("{HERE}?");
    let mut query = form_urlencoded::Serializer::for_suffix(start.clone(), start.len());
    query.append_pair("ask", ask).append_pair("name", order.field("name").trim()).append_pair("may", &may.join(" "));
    order.visit.back(&query.finish(), said)
}

pub(super) async fn make(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(OPERATORS) {
        return no;
    }
    let t = order.visit.t;
    let who = order.field("name").trim().to_owned();
    let password = order.field("password").to_owned();
    let rights = rights(&order);
    if !is_name(&who) {
        return again(&order, "new", t.name_odd());
    }
    if !is_password(&password) {
        return again(&order, "new", t.password_weak());
    }
    let action = Action::MakeOperator { name: (&*who).into(), rights: rights.to_string().into() };
    let (made, by) = (who.clone(), order.visit.operator.name.to_string());
    match beside(&pages, move |sign_in| sign_in.make(&made, &password, &rights, &by)).await {
        Ok(()) => order.done_at(HERE, &action, &t.operator_made(name(&who))),
        Err(err) => again(&order, "new", &why(t, &who, &err)),
    }
}

pub(super) async fn change(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(OPERATORS) {
        return no;
    }
    let t = order.visit.t;
    let who = order.field("name").to_owned();
    let password = order.field("password").to_owned();
    let rights = rights(&order);
    if !password.is_empty() && !is_password(&password) {
        return again(&order, "change", t.password_weak());
    }
    let changed = who.clone();
    let name_of = (&*who).into();
    let rights_of = rights.to_string().into();
    let action = if password.is_empty() {
        Action::ChangeOperator { name: name_of, rights: rights_of }
    } else {
        Action::ResetOperator { name: name_of, rights: rights_of }
    };
    let result = beside(&pages, move |sign_in| sign_in.alter(&changed, &password, &rights)).await;
    order.done_at(HERE, &action, &result.map_or_else(|err| why(t, &who, &err), |()| t.operator_changed(name(&who))))
}

pub(super) async fn remove(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(OPERATORS) {
        return no;
    }
    let (t, who) = (order.visit.t, order.field("name").to_owned());
    let (action, removed) = (Action::RemoveOperator { name: (&*who).into() }, who.clone());
    let result = beside(&pages, move |sign_in| sign_in.remove(&removed)).await;
    order.done_at(HERE, &action, &result.map_or_else(|err| why(t, &who, &err), |()| t.operator_removed(name(&who))))
}

/// Changes the operator's own password. This session is replaced by a new one, and all others end.
pub(super) async fn password(State(pages): State<Pages>, order: Order) -> Response {
    let t = order.visit.t;
    let me = order.visit.operator.clone();
    let next = order.field("password").to_owned();
    if !is_password(&next) {
        return again(&order, "password", t.password_weak());
    }
    let origin = Origin { address: order.visit.look.from, browser: Some(fnv1a64(order.visit.form.as_bytes())) };
    match pages.sign_in.prove(origin, &me.name, order.field("old")).await {
        Ok(()) => {}
        Err(Refused::Wrong) => return again(&order, "password", t.password_not_yours()),
        Err(Refused::Wait(time)) => {
            let ms = u64::try_from(time.as_millis()).unwrap_or(0).max(10_000);
            return again(&order, "password", &t.password_wait(t.span(ms)));
        }
    }
    let who = me.name.to_string();
    let result = beside(&pages, move |sign_in| sign_in.set_password(&who, &next)).await;
    let is_done = result.is_ok();
    let said = result.map_or_else(|err| why(t, &me.name, &err), |()| t.password_changed().to_owned());
    let mut response = order.done_at(HERE, &Action::SetOwnPassword {}, &said);
    if is_done {
        add_cookie(&mut response, &own_session(&order.visit.look, &pages.sign_in, &me));
    }
    response
}
