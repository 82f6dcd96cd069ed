//! `/web/operators`: who may sign in, and with which rights. Only operators with the right to manage operators can
//! change others. Everybody can change their own password.

mod forms;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use wk_business::operators::Rights;
use wk_business::operators::manage::{AccountOrigin, NAME_CHARS_MAX, OperatorInfo, PASSWORD_BYTES};
use wk_business::operators::rights::{RESOURCE_NODE, RESOURCE_OPERATORS, RESOURCE_USERS};

use super::Pages;
use super::context::PageContext;
use super::route::{FormRetry, Route};
use crate::lang::{Lang, texts};

/// URL of this page.
const PAGE_PATH: &str = "/web/operators";

texts! {
    operators = "Operators", "操作员";
    operators_one = "1 operator may sign in", "1 名操作员可登录";
    operators_many(count) = "{count} operators may sign in", "{count} 名操作员可登录";
    operators_lead = "All operators can see every page. Their changes are recorded in the audit log.",
        "所有操作员都可查看全部页面，其更改见“操作记录”。";
    operators_new = "New operator…", "新建操作员…";
    operators_change = "Change…", "修改…";
    operators_remove = "Remove…", "移除…";
    operators_configured = "defined in the configuration", "来自配置文件";
    operators_initial = "created at the first start", "首次启动时创建";
    operators_created_by(by) = "created by {by}", "由 {by} 创建";
    operators_you = "you", "您";
    own_password_button = "Change password…", "更改密码…";
    rights_all = "full access", "可执行全部操作";
    rights_none = "read-only", "仅可查看";
    rights_some = "custom permissions: see the configuration", "可执行部分操作：见配置文件";
    rights_node = "Manage the node: processes, settings, webhooks, plugins", "管理节点：进程、设置、Webhook、插件";
    rights_users = "Manage users, channels and messages", "管理用户：用户、频道、消息";
    rights_read_messages = "Read message texts", "查看用户消息内容";
    rights_operators = "Manage operators and install plugins (amounts to full access)",
        "管理操作员、安装插件（因而可获得任何权限）";
    rights_short_node = "node", "节点";
    rights_short_users = "users", "用户";
    rights_short_operators = "operators", "操作员";
    rights_no_messages = "no message texts", "不可查看消息内容";
    new_operator = "New operator", "新建操作员";
    change_operator(name) = "Permissions of {name}", "{name} 可以做什么？";
    change_operator_help = "Open sessions of this operator end at once.", "该操作员的现有会话会立即结束。";
    remove_operator(name) = "Remove {name}?", "移除 {name}？";
    remove_operator_help =
        "This operator is signed out at once and can no longer sign in. Their entries stay in the audit log.",
        "该操作员会立即退出且无法再登录，其操作记录会保留。";
    rights_label = "Permissions", "权限";
    password_initial = "Password, at least 8 characters; the operator can change it",
        "密码，至少 8 个字符；操作员可自行更改";
    password_optional = "New password; leave empty to keep the current one", "新密码；留空则不变";
    password_old = "Current password", "当前密码";
    password_new = "New password, at least 8 characters", "新密码，至少 8 个字符";
    password_title = "Change your password", "更改您的密码";
    password_help = "You stay signed in here. Your other sessions end, and programs that signed in with your name lose \
        their tokens.", "此处保持登录；您的其他会话以及以您名义登录的程序令牌会失效。";
    create_submit = "Create", "创建";
    change_submit = "Change", "修改";
    remove_submit = "Remove", "移除";
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view(PAGE_PATH, get(show)),
        Route::form("/web/operators/make", post(forms::create), FormRetry::Never),
        Route::form("/web/operators/change", post(forms::change), FormRetry::Never),
        Route::form("/web/operators/remove", post(forms::remove), FormRetry::Never),
        Route::form("/web/operators/password", post(forms::change_password), FormRetry::Never),
    ]
}

/// A row of the list.
struct OperatorRow {
    name: String,
    is_me: bool,
    /// Rights in words: `node, users; no message texts`.
    rights: String,
    origin: String,
    /// Created on this page, so it can be changed here.
    is_editable: bool,
}

impl OperatorRow {
    fn new(t: Lang, account: OperatorInfo, current_operator: &str) -> Self {
        let origin = match &account.origin {
            AccountOrigin::Configured => t.operators_configured().to_owned(),
            AccountOrigin::InitialAdmin => t.operators_initial().to_owned(),
            AccountOrigin::CreatedBy(by) => t.operators_created_by(crate::names::inline_name(by)),
        };
        let is_editable = matches!(account.origin, AccountOrigin::CreatedBy(_));
        Self {
            is_me: account.name == current_operator,
            rights: describe_rights(t, &account.rights),
            origin,
            is_editable,
            name: account.name,
        }
    }
}

/// Describes rights.
pub(super) fn describe_rights(t: Lang, rights: &Rights) -> String {
    let resources = [
        (RESOURCE_NODE, t.rights_short_node()),
        (RESOURCE_USERS, t.rights_short_users()),
        (RESOURCE_OPERATORS, t.rights_short_operators()),
    ];
    let granted: Vec<&str> =
        resources.into_iter().filter(|(resource, _)| rights.can_write(resource)).map(|(_, label)| label).collect();
    let text = match granted.len() {
        3 => t.rights_all().to_owned(),
        0 if rights.is_read_only() => t.rights_none().to_owned(),
        0 => t.rights_some().to_owned(),
        _ => granted.join(", "),
    };
    if rights.can_read_messages() { text } else { format!("{text}; {}", t.rights_no_messages()) }
}

/// The open dialog.
enum Dialog {
    /// Create an operator: the name that was entered before, and the rights.
    New(String, Rights),
    Change(OperatorInfo),
    Remove(String),
    Password,
}

impl Dialog {
    fn from_query(ctx: &PageContext, accounts: &[OperatorInfo]) -> Option<Self> {
        let dialog = ctx.query_param("ask");
        let name = ctx.query_param("name");
        match dialog.as_str() {
            "password" => can_change_own_password(ctx, accounts).then_some(Self::Password),
            _ if !ctx.can_change(RESOURCE_OPERATORS) => None,
            "new" => {
                let preselected = ctx.query_param("may");
                let resources: Vec<&str> = [RESOURCE_NODE, RESOURCE_USERS, RESOURCE_OPERATORS]
                    .into_iter()
                    .filter(|resource| preselected.contains(resource))
                    .collect();
                Some(Self::New(name, Rights::with_write_access(&resources, preselected.contains("texts"))))
            }
            "change" => find_editable(accounts, &name).cloned().map(Self::Change),
            "remove" => find_editable(accounts, &name).map(|account| Self::Remove(account.name.clone())),
            _ => None,
        }
    }
}

fn find_editable<'a>(accounts: &'a [OperatorInfo], name: &str) -> Option<&'a OperatorInfo> {
    accounts.iter().find(|account| account.name == name && matches!(account.origin, AccountOrigin::CreatedBy(_)))
}

/// Returns whether the operator's own password can be changed here.
fn can_change_own_password(ctx: &PageContext, accounts: &[OperatorInfo]) -> bool {
    accounts.iter().any(|account| *account.name == *ctx.operator.name && account.origin != AccountOrigin::Configured)
}

#[derive(Template)]
#[template(path = "operators.html")]
struct OperatorsPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    heading: String,
    rows: Vec<OperatorRow>,
    can_change_password: bool,
    dialog: Option<Dialog>,
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let t = ctx.t;
    let accounts = pages.authenticator.list_operators();
    let heading = if accounts.len() == 1 { t.operators_one().to_owned() } else { t.operators_many(accounts.len()) };
    let dialog = Dialog::from_query(&ctx, &accounts);
    let can_change_password = can_change_own_password(&ctx, &accounts);
    let rows = accounts.into_iter().map(|account| OperatorRow::new(t, account, &ctx.operator.name)).collect();
    ctx.render(&OperatorsPage { ctx: &ctx, t, heading, rows, can_change_password, dialog }, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_rights() {
        let describe = |rights: &Rights| describe_rights(Lang::English, rights);
        assert_eq!(describe(&Rights::all()), "full access");
        assert_eq!(describe(&Rights::with_write_access(&[], false)), "read-only; no message texts");
        assert_eq!(describe(&Rights::with_write_access(&[RESOURCE_NODE, RESOURCE_USERS], true)), "node, users");
        assert_eq!(describe(&Rights::parse("[slotMigrate:rw]")), "custom permissions: see the configuration");
    }
}
