//! The pages about messages and their channels.

use super::user_pages::{get_page, signed_in_browser, submit_dialog};
use super::*;

#[tokio::test]
async fn message_is_found_by_client_msg_no_and_sender() {
    let (browser, ..) = signed_in_browser("ann").await;
    let (status, location, _) = browser.request(Method::GET, "/web/messages/n", &[], "").await;
    assert_eq!((status, location.as_str()), (303, "/web/messages/2?channel=g1&type=2"));
    let page = get_page(&browser, "/web/messages?from=u1").await;
    assert!(page.contains("Messages from u1"), "{page}");
    assert!(page.contains("/web/messages/1?channel=g1"), "{page}");
    assert!(!page.contains("carla"), "{page}");
}

#[tokio::test]
async fn refused_message_page_offers_a_fix() {
    let (browser, node, _) = signed_in_browser("ann").await;
    let page = get_page(&browser, "/web/messages").await;
    assert!(page.contains("refused: carla is not a member of g1"), "{page}");
    assert!(page.contains("/web/messages/1152921504606846976"), "{page}");
    // The message was refused in 2019.
    assert!(!get_page(&browser, "/web/messages?until=2018-01-01T00:00").await.contains("refused: carla"));
    let (_, location, _) = browser.request(Method::GET, "/web/messages/no-1", &[], "").await;
    let page = get_page(&browser, &location).await;
    assert!(page.contains("<h1>Refused: carla is not a member of g1</h1>"), "{page}");
    assert!(page.contains("Add carla to g1"), "{page}");
    let csrf_token = page.split("name=\"form\" value=\"").nth(1).unwrap().split('"').next().unwrap();
    let add_member_form = format!("form={csrf_token}&to={location}&kind=2&id=g1&list=members&user=carla&do=add");
    assert_eq!(browser.request(Method::POST, "/web/channels/members", &[], &add_member_form).await.0, 303);
    assert!(format!("{:?}", node.writes.lock().last()).contains("carla"));
}

#[tokio::test]
async fn member_with_spaces_in_uid_can_be_removed() {
    let (browser, node, _) = signed_in_browser("ann").await;
    let page = get_page(&browser, "/web/channels/2/g1").await;
    assert!(page.contains("ask=remove+u1"), "{page}");
    assert!(page.contains(">online<"), "{page}");
    let page = submit_dialog(&browser, "/web/channels/2/g1?ask=remove++ab+", "do=remove").await;
    assert!(page.contains("1 removed"), "{page}");
    let (_, _, commands) = node.writes.lock().pop().unwrap();
    assert!(format!("{commands:?}").contains("\" ab \""), "{commands:?}");
}

#[tokio::test]
async fn invalid_confirmation_keeps_the_dialog_open() {
    let (browser, ..) = signed_in_browser("ann").await;
    let page = submit_dialog(&browser, "/web/channels/2/g1?ask=delete", "days=all&word=g").await;
    assert!(page.contains("Nothing was deleted"), "{page}");
    assert!(page.contains("aria-invalid"), "{page}");
    assert!(page.contains(r#"<option value="all" selected>"#), "{page}");
    assert!(!get_page(&browser, "/web/channels/2/g1?ask=delete").await.contains("aria-invalid"));
}
