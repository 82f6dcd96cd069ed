//! Handles the forms that create, change and remove operators.

use axum::extract::State;
use axum::response::Response;
use wk_business::audit_actions::Action;
use wk_business::infra::text::fnv1a64;
use wk_business::operators::manage::{is_valid_name, is_valid_password};
use wk_business::operators::rights::{RESOURCE_NODE, RESOURCE_OPERATORS, RESOURCE_USERS};
use wk_business::operators::stored_operators::OperatorError;
use wk_business::operators::{Authenticator, Rights, SignInError, SignInOrigin};
use wk_os::clock::millis;

use super::{Lang, PAGE_PATH, Pages, texts};
use crate::names::inline_name;
use crate::pages::context::PostedForm;
use crate::pages::login::{add_cookie, new_session_cookie};

texts! {
    operator_created(name) = "{name} may sign in now.", "{name} 现在可以登录。";
    operator_changed(name) = "{name} was changed.", "已修改 {name}。";
    operator_removed(name) = "{name} was removed.", "已移除 {name}。";
    password_changed = "Your password was changed.", "您的密码已更改。";
    password_wrong = "Nothing was changed: the current password is wrong.", "未更改：当前密码不正确。";
    password_throttled(time) = "Nothing was changed: too many attempts. Try again in {time}.",
        "未更改：尝试次数过多，请在 {time}后重试。";
    password_weak = "Nothing was changed: a password has 8 to 1,000 characters.",
        "未更改：密码须为 8 至 1,000 个字符。";
    name_invalid = "Nothing was changed: a name has letters, digits, and . _ - @, 50 characters at most.",
        "未更改：用户名只能包含字母、数字和 . _ - @，最多 50 个字符。";
    name_taken(name) = "Nothing was changed: {name} already exists.", "未更改：{name} 已存在。";
    operator_missing(name) = "Nothing was changed: {name} is defined in the configuration, or no longer exists.",
        "未更改：{name} 不是在此处创建的，或已被移除。";
    operator_last_admin = "Nothing was changed: this is the last operator who may manage operators.",
        "未更改：没有其他人可以管理操作员。";
    operators_limit = "Nothing was changed: there are 200 operators already.", "未更改：已有 200 名操作员。";
    operators_failed =
        "Nothing was changed: the list of operators cannot be read or written. See the api log for details.",
        "未更改：无法读取或写入操作员列表，原因见 api 日志。";
}

/// Reads the selected rights from a form.
fn rights_from_form(form: &PostedForm) -> Rights {
    let resources: Vec<&str> = [RESOURCE_NODE, RESOURCE_USERS, RESOURCE_OPERATORS]
        .into_iter()
        .filter(|resource| form.field(resource) == "on")
        .collect();
    Rights::with_write_access(&resources, form.field("texts") == "on")
}

/// Says why a change failed.
fn describe_error(t: Lang, name: &str, err: &OperatorError) -> String {
    match err {
        OperatorError::NameTaken => t.name_taken(inline_name(name)),
        OperatorError::NotFound => t.operator_missing(inline_name(name)),
        OperatorError::LastManager => t.operator_last_admin().to_owned(),
        OperatorError::TooMany => t.operators_limit().to_owned(),
        OperatorError::Io(cause) => {
            tracing::error!(%cause, "operators cannot be changed");
            t.operators_failed().to_owned()
        }
    }
}

/// Runs a change on a blocking thread, because hashing a password takes time.
async fn run_blocking(
    pages: &Pages,
    change: impl FnOnce(&Authenticator) -> Result<(), OperatorError> + Send + 'static,
) -> Result<(), OperatorError> {
    let authenticator = std::sync::Arc::clone(&pages.authenticator);
    tokio::task::spawn_blocking(move || change(&authenticator))
        .await
        .unwrap_or_else(|err| Err(std::io::Error::other(err).into()))
}

/// Redirects back to the dialog, with all fields filled in except the password.
fn reopen_dialog(form: &PostedForm, dialog: &str, message: &str) -> Response {
    let checked: Vec<&str> = [RESOURCE_NODE, RESOURCE_USERS, RESOURCE_OPERATORS, "texts"]
        .into_iter()
        .filter(|resource| form.field(resource) == "on")
        .collect();
    let start = format!("{PAGE_PATH}?");
    let mut query = form_urlencoded::Serializer::for_suffix(start.clone(), start.len());
    query
        .append_pair("ask", dialog)
        .append_pair("name", form.field("name").trim())
        .append_pair("may", &checked.join(" "));
    form.ctx.redirect_with_flash(&query.finish(), message)
}

pub(super) async fn create(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_OPERATORS) {
        return refusal;
    }
    let t = form.ctx.t;
    let name = form.field("name").trim().to_owned();
    let password = form.field("password").to_owned();
    let rights = rights_from_form(&form);
    if !is_valid_name(&name) {
        return reopen_dialog(&form, "new", t.name_invalid());
    }
    if !is_valid_password(&password) {
        return reopen_dialog(&form, "new", t.password_weak());
    }
    let action = Action::MakeOperator { name: (&*name).into(), rights: rights.to_string().into() };
    let new_name = name.clone();
    let author = form.ctx.operator.name.to_string();
    match run_blocking(&pages, move |authenticator| {
        authenticator.create_operator(&new_name, &password, &rights, &author)
    })
    .await
    {
        Ok(()) => form.audit_and_redirect_to(PAGE_PATH, &action, &t.operator_created(inline_name(&name))),
        Err(err) => reopen_dialog(&form, "new", &describe_error(t, &name, &err)),
    }
}

pub(super) async fn change(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_OPERATORS) {
        return refusal;
    }
    let t = form.ctx.t;
    let name = form.field("name").to_owned();
    let password = form.field("password").to_owned();
    let rights = rights_from_form(&form);
    if !password.is_empty() && !is_valid_password(&password) {
        return reopen_dialog(&form, "change", t.password_weak());
    }
    let changed_name = name.clone();
    let audit_name = (&*name).into();
    let audit_rights = rights.to_string().into();
    let action = if password.is_empty() {
        Action::ChangeOperator { name: audit_name, rights: audit_rights }
    } else {
        Action::ResetOperator { name: audit_name, rights: audit_rights }
    };
    let result =
        run_blocking(&pages, move |authenticator| authenticator.update_operator(&changed_name, &password, &rights))
            .await;
    form.audit_and_redirect_to(
        PAGE_PATH,
        &action,
        &result.map_or_else(|err| describe_error(t, &name, &err), |()| t.operator_changed(inline_name(&name))),
    )
}

pub(super) async fn remove(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_OPERATORS) {
        return refusal;
    }
    let t = form.ctx.t;
    let name = form.field("name").to_owned();
    let action = Action::RemoveOperator { name: (&*name).into() };
    let removed_name = name.clone();
    let result = run_blocking(&pages, move |authenticator| authenticator.remove_operator(&removed_name)).await;
    form.audit_and_redirect_to(
        PAGE_PATH,
        &action,
        &result.map_or_else(|err| describe_error(t, &name, &err), |()| t.operator_removed(inline_name(&name))),
    )
}

/// Changes the operator's own password. This session is replaced by a new one, and all others end.
pub(super) async fn change_password(State(pages): State<Pages>, form: PostedForm) -> Response {
    let t = form.ctx.t;
    let operator = form.ctx.operator.clone();
    let new_password = form.field("password").to_owned();
    if !is_valid_password(&new_password) {
        return reopen_dialog(&form, "password", t.password_weak());
    }
    let origin =
        SignInOrigin { address: form.ctx.request.client_ip, browser: Some(fnv1a64(form.ctx.csrf_token.as_bytes())) };
    match pages.authenticator.verify_credentials(origin, &operator.name, form.field("old")).await {
        Ok(()) => {}
        Err(SignInError::InvalidCredentials) => return reopen_dialog(&form, "password", t.password_wrong()),
        Err(SignInError::RateLimited(retry_after)) => {
            let ms = millis(retry_after).max(10_000);
            return reopen_dialog(&form, "password", &t.password_throttled(t.duration(ms)));
        }
    }
    let name = operator.name.to_string();
    let result = run_blocking(&pages, move |authenticator| authenticator.set_password(&name, &new_password)).await;
    let is_changed = result.is_ok();
    let message =
        result.map_or_else(|err| describe_error(t, &operator.name, &err), |()| t.password_changed().to_owned());
    let mut response = form.audit_and_redirect_to(PAGE_PATH, &Action::SetOwnPassword {}, &message);
    if is_changed {
        add_cookie(&mut response, &new_session_cookie(&form.ctx.request, &pages.authenticator, &operator));
    }
    response
}
