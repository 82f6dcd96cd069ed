//! `/web/operators`: who may sign in, and with which rights. Only operators with the right to manage operators can change others. Everybody can
//! change their own password.

mod orders;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use wk_business::operators::Rights;
use wk_business::operators::manage::{Known, NAME_SIGNS_MAX, Origin, PASSWORD_BYTES};
use wk_business::operators::rights::{NODE, OPERATORS, PEOPLE};

use super::Pages;
use super::lang::{Lang, texts};
use super::visit::Visit;

/// Address of this page.
const HERE: &str = "/web/operators";

texts! {
    operators = "Operators", "操作员";
    operators_one = "1 operator may sign in", "1 名操作员可登录";
    operators_many(count) = "{count} operators may sign in", "{count} 名操作员可登录";
    operators_text = "All of them see every page. What they change is in “Who did what”.", "所有操作员都可查看全部页面，其更改见“操作记录”。";
    operators_new = "New operator…", "新建操作员…";
    operators_change = "Change…", "修改…";
    operators_remove = "Remove…", "移除…";
    operators_configured = "defined in the configuration", "来自配置文件";
    operators_first = "was there from the first start", "首次启动时创建";
    operators_made(by) = "made by {by}", "由 {by} 创建";
    operators_you = "you", "您";
    own_password = "New password…", "更改密码…";
    task_all = "may do everything", "可执行全部操作";
    task_none = "only looks", "仅可查看";
    task_some = "may do a part: see the configuration", "可执行部分操作：见配置文件";
    task_node = "Look after the node: processes, settings, webhooks, plugins", "管理节点：进程、设置、Webhook、插件";
    task_people = "Look after people: users, channels, messages", "管理用户：用户、频道、消息";
    task_texts = "Read what users write", "查看用户消息内容";
    task_operators = "Manage operators and install plugins, and so have every right", "管理操作员、安装插件（因而可获得任何权限）";
    short_node = "node", "节点";
    short_people = "people", "用户";
    short_operators = "operators", "操作员";
    reads_no_texts = "reads no messages", "不可查看消息内容";
    new_operator = "A new operator", "新建操作员";
    change_operator(name) = "What may {name} do?", "{name} 可以做什么？";
    change_ends = "Open sessions of this operator end at once.", "该操作员的现有会话会立即结束。";
    remove_operator(name) = "Remove {name}?", "移除 {name}？";
    remove_means = "This operator is signed out at once, and cannot sign in any more. What was done stays in “Who did what”.", "该操作员会立即退出且无法再登录，其操作记录会保留。";
    may_do = "May", "权限";
    password_first = "Password, at least 8 characters; the operator can change it", "密码，至少 8 个字符；操作员可自行更改";
    password_empty = "Another password; leave empty to keep the current one", "新密码；留空则不变";
    password_old = "Password until now", "当前密码";
    password_new = "New password, at least 8 characters", "新密码，至少 8 个字符";
    password_title = "A new password for you", "更改您的密码";
    password_means = "You stay signed in here. Your other sessions end, and programs that signed in with your name lose their tokens.", "此处保持登录；您的其他会话以及以您名义登录的程序令牌会失效。";
    make_do = "Make", "创建";
    change_do = "Change", "修改";
    remove_do = "Remove", "移除";
}

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route(HERE, get(show))
        .route("/web/operators/make", post(orders::make))
        .route("/web/operators/change", post(orders::change))
        .route("/web/operators/remove", post(orders::remove))
        .route("/web/operators/password", post(orders::password))
}

/// A row of the list.
struct OperatorRow {
    name: String,
    is_me: bool,
    /// Rights in words: `node, people; reads no messages`.
    may: String,
    from: String,
    /// Created on this page, so it can be changed here.
    is_made: bool,
}

impl OperatorRow {
    fn of(t: Lang, known: Known, me: &str) -> Self {
        let from = match &known.origin {
            Origin::Configured => t.operators_configured().to_owned(),
            Origin::First => t.operators_first().to_owned(),
            Origin::Made(by) => t.operators_made(super::names::name(by)),
        };
        let is_made = matches!(known.origin, Origin::Made(_));
        Self { is_me: known.name == me, may: may(t, &known.rights), from, is_made, name: known.name }
    }
}

/// Describes rights.
pub(super) fn may(t: Lang, rights: &Rights) -> String {
    let tasks = [(NODE, t.short_node()), (PEOPLE, t.short_people()), (OPERATORS, t.short_operators())];
    let has: Vec<&str> = tasks.into_iter().filter(|(task, _)| rights.change(task)).map(|(_, word)| word).collect();
    let text = match has.len() {
        3 => t.task_all().to_owned(),
        0 if rights.changes_nothing() => t.task_none().to_owned(),
        0 => t.task_some().to_owned(),
        _ => has.join(", "),
    };
    if rights.read_texts() { text } else { format!("{text}; {}", t.reads_no_texts()) }
}

/// The open dialog.
enum Question {
    /// Create an operator: the name that was entered before, and the rights.
    New(String, Rights),
    Change(Known),
    Remove(String),
    Password,
}

impl Question {
    fn of(v: &Visit, all: &[Known]) -> Option<Self> {
        let (ask, name) = (v.asked("ask"), v.asked("name"));
        let made = || all.iter().find(|known| known.name == name && matches!(known.origin, Origin::Made(_)));
        match ask.as_str() {
            "password" => has_own(v, all).then_some(Self::Password),
            _ if !v.may(OPERATORS) => None,
            "new" => {
                let given = v.asked("may");
                let tasks: Vec<&str> = [NODE, PEOPLE, OPERATORS].into_iter().filter(|task| given.contains(task)).collect();
                Some(Self::New(name, Rights::to_tasks(&tasks, given.contains("texts"))))
            }
            "change" => made().cloned().map(Self::Change),
            "remove" => made().map(|known| Self::Remove(known.name.clone())),
            _ => None,
        }
    }
}

/// Returns whether the operator's own password can be changed here.
fn has_own(v: &Visit, all: &[Known]) -> bool {
    all.iter().any(|known| *known.name == *v.operator.name && known.origin != Origin::Configured)
}

#[derive(Template)]
#[template(path = "operators.html")]
struct OperatorsPage<'a> {
    v: &'a Visit,
    t: Lang,
    heading: String,
    lines: Vec<OperatorRow>,
    has_own: bool,
    question: Option<Question>,
}

async fn show(State(pages): State<Pages>, v: Visit) -> Response {
    let (t, all) = (v.t, pages.sign_in.everybody());
    let heading = if all.len() == 1 { t.operators_one().to_owned() } else { t.operators_many(all.len()) };
    let (question, has_own) = (Question::of(&v, &all), has_own(&v, &all));
    let lines = all.into_iter().map(|known| OperatorRow::of(t, known, &v.operator.name)).collect();
    v.show(&OperatorsPage { v: &v, t, heading, lines, has_own, question }, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_told_in_words() {
        let say = |rights: &Rights| may(Lang::English, rights);
        assert_eq!(say(&Rights::all()), "may do everything");
        assert_eq!(say(&Rights::to_tasks(&[], false)), "only looks; reads no messages");
        assert_eq!(say(&Rights::to_tasks(&[NODE, PEOPLE], true)), "node, people");
        assert_eq!(say(&Rights::parse("[slotMigrate:rw]")), "may do a part: see the configuration");
    }
}
