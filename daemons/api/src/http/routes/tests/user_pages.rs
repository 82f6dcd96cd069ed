//! The pages about users. The node has two gateways.

use super::web_sessions::Browser;
use super::*;

/// Returns a browser in which an operator has signed in, and the node behind it.
pub(super) async fn signed_in_browser(name: &str) -> (Browser, Arc<FakeNode>, Arc<admin::FakeNodeAdmin>) {
    let (server, admin) = admin::server_with_admin("");
    let browser =
        Browser { router: validated_manager_router(server.api.clone(), Path::new("/nowhere")), ..Browser::new() };
    browser.sign_in(name, if name == "ann" { "pwd" } else { name }).await;
    (browser, server.node, admin)
}

pub(super) async fn get_page(browser: &Browser, path: &str) -> String {
    let (status, _, page) = browser.request(Method::GET, path, &[], "").await;
    assert_eq!(status, 200, "{path}: {page}");
    page
}

/// Opens a page with a form, and sends the form with additional fields.
pub(super) async fn submit_dialog(browser: &Browser, dialog_url: &str, extra_fields: &str) -> String {
    let page = get_page(browser, dialog_url).await;
    submit_dialog_on(browser, &page, extra_fields).await
}

async fn submit_dialog_on(browser: &Browser, page: &str, extra_fields: &str) -> String {
    let dialog = page.split("<dialog").nth(1).unwrap_or_else(|| panic!("no confirmation dialog: {page}"));
    let action = dialog.split("action=\"").nth(1).unwrap().split('"').next().unwrap();
    let hidden = dialog.split("type=\"hidden\" name=\"").skip(1).map(|rest| rest.split_once("\" value=\"").unwrap());
    let fields = hidden.map(|(name, rest)| (name, rest.split('"').next().unwrap()));
    let body: String = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    let (status, location, text) = browser.request(Method::POST, action, &[], &format!("{body}&{extra_fields}")).await;
    assert_eq!(status, 303, "{text}");
    get_page(browser, &location).await
}

#[tokio::test]
async fn user_list_merges_all_gateways() {
    let (browser, ..) = signed_in_browser("ann").await;
    let page = get_page(&browser, "/web/users").await;
    assert!(page.find("/web/users/u1") < page.find("/web/users/u2"), "{page}");
    assert!(page.contains("10.0.0.1"), "{page}");
    let page = get_page(&browser, "/web/users?view=connections&sort=sent").await;
    assert!(page.contains("4 connections are open"), "{page}");
    assert!(page.contains("?ask=kick&#38;conn="), "{page}");
    let fragment = get_page(&browser, "/web/users?parts=list").await;
    assert!(fragment.contains("/web/users/u1"), "{fragment}");
    assert!(!fragment.contains("<html"), "{fragment}");
}

#[tokio::test]
async fn refused_logins_show_their_cause() {
    let (browser, ..) = signed_in_browser("ann").await;
    let page = get_page(&browser, "/web/users?view=refused").await;
    assert!(page.contains("2 users could not log in"), "{page}");
    assert!(page.contains("device_flag 2"), "{page}");
    assert!(page.contains("28 times"), "{page}");
    assert!(page.contains("&#60;b&#62;"), "{page}");
    assert!(!page.contains("<b>"), "{page}");
    assert!(page.contains("worker.user@1 is not responding"), "{page}");
    let page = get_page(&browser, "/web/users/u3").await;
    assert!(page.contains("u3 is offline, and a login was refused"), "{page}");
    assert!(page.contains("Wrong token"), "{page}");
}

#[tokio::test]
async fn actions_run_after_confirmation_dialog() {
    let (browser, node, admin) = signed_in_browser("ann").await;
    let page = submit_dialog(&browser, "/web/users/u1?ask=ban", "").await;
    assert!(page.contains("u1 is banned."), "{page}");
    let (_, uid, commands) = node.writes.lock().remove(0);
    assert_eq!(uid, "u1", "{uid} {commands:?}");
    assert_eq!(commands.len(), 1, "{uid} {commands:?}");
    let page = submit_dialog(&browser, "/web/users/u1?ask=token&flag=1", "").await;
    assert!(page.contains("The token of u1 for Web was removed."), "{page}");
    assert_eq!(node.sign_outs.lock().remove(0).device_flag, 1);
    let page = submit_dialog(&browser, "/web/users/u1?ask=send", "text=hello").await;
    assert!(page.contains("The message to u1 was sent."), "{page}");
    assert_eq!(node.sent_items.lock().len(), 1, "{page}");
    let page = submit_dialog(&browser, "/web/users/u1?ask=send", "text=+").await;
    assert!(page.contains("Nothing was sent"), "{page}");
    drop(admin);
}

#[tokio::test]
async fn refused_message_is_not_reported_as_sent() {
    let (browser, ..) = signed_in_browser("ann").await;
    for dialog_url in ["/web/users/u1?ask=send", "/web/channels/2/g1?ask=send"] {
        let page = submit_dialog(&browser, dialog_url, "text=spam").await;
        assert!(page.contains("your hook or the demo does not let"), "{dialog_url}: {page}");
        assert!(!page.contains("The message to"), "{dialog_url}: {page}");
    }
}

/// Without JavaScript a double click sends the form twice.
#[tokio::test]
async fn resubmitted_form_reuses_client_msg_no() {
    let (browser, node, _) = signed_in_browser("ann").await;
    for dialog_url in ["/web/users/u1?ask=send", "/web/channels/2/g1?ask=send"] {
        let page = get_page(&browser, dialog_url).await;
        let client_msg_no = page.split("name=\"number\" value=\"").nth(1).unwrap().split('"').next().unwrap();
        for _ in 0..2 {
            submit_dialog_on(&browser, &page, "text=hello").await;
        }
        submit_dialog(&browser, dialog_url, "text=hello").await;
        let sent = std::mem::take(&mut *node.sent_items.lock());
        let client_msg_nos: Vec<&str> =
            sent.iter().map(|item| ChannelSend::decode(item).unwrap().message.client_msg_no).collect();
        assert!(client_msg_nos[..2] == [client_msg_no; 2], "{dialog_url}: {client_msg_nos:?}");
        assert!(client_msg_nos[2] != client_msg_no, "{dialog_url}: {client_msg_nos:?}");
        assert!(!client_msg_no.is_empty(), "{dialog_url}: {client_msg_nos:?}");
    }
}

#[tokio::test]
async fn read_only_operator_sees_no_actions() {
    let (browser, node, _) = signed_in_browser("guest").await;
    let page = get_page(&browser, "/web/users/u1?ask=ban").await;
    assert!(!page.contains("<dialog"), "{page}");
    assert!(!page.contains("?ask="), "{page}");
    let csrf_token = page.split("name=\"form\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    let (status, ..) = browser
        .request(Method::POST, "/web/users/u1/ban", &[], &format!("form={csrf_token}&rule=ban&to=%2Fweb%2Fusers%2Fu1"))
        .await;
    assert_eq!(status, 303);
    assert!(node.writes.lock().is_empty());
    assert!(get_page(&browser, "/web/users/u1").await.contains("Permission denied"));
}

#[tokio::test]
async fn user_names_are_html_escaped() {
    let (browser, ..) = signed_in_browser("ann").await;
    for name in ["<script>x</script>", "\"'><img src=x>", "אן", "a/b?c=d&e#f", "👩‍👩‍👧 群"] {
        let page = get_page(&browser, &wk_manager::pages::users::user_url(name)).await;
        let page = page + &get_page(&browser, &format!("{}?ask=ban", wk_manager::pages::users::user_url(name))).await;
        assert!(!page.contains("<script>x"), "{name}: {page}");
        assert!(!page.contains("<img src"), "{name}: {page}");
    }
}

#[tokio::test]
async fn search_redirects_on_exact_match_or_lists() {
    let (browser, ..) = signed_in_browser("ann").await;
    let (status, location, _) = browser.request(Method::GET, "/web/find?q=+u1+", &[], "").await;
    assert_eq!((status, location.as_str()), (303, "/web/users/u1"));
    let (_, location, _) = browser.request(Method::GET, "/web/find?q=2134085242737135616", &[], "").await;
    assert_eq!(location, "/web/messages/2134085242737135616");
    let page = get_page(&browser, "/web/find?q=u").await;
    assert!(page.contains("/web/users/u1"), "{page}");
    assert!(page.contains("/web/users/u2"), "{page}");
    assert!(page.contains("Names that begin with"), "{page}");
    let page = get_page(&browser, "/web/find?q=%3Cscript%3E").await;
    assert!(page.contains("No name contains"), "{page}");
    assert!(!page.contains("“<script>"), "{page}");
    assert!(get_page(&browser, "/web/find?q=").await.contains("What are you looking for?"));
}

#[tokio::test]
async fn user_is_found_with_gateways_of_older_release() {
    let (browser, _, admin) = signed_in_browser("ann").await;
    admin.is_old_release.store(true, Ordering::Relaxed);
    let page = get_page(&browser, "/web/users/u2").await;
    assert!(page.contains("u2 is online"), "{page}");
    assert!(page.contains("runs an older version"), "{page}");
    let page = get_page(&browser, "/web/users?q=u").await;
    assert!(page.contains("/web/users/u2"), "{page}");
    assert!(!page.contains("offline"), "{page}");
}
