//! Channels: the list, and for each channel its members and messages (`docs/operate/manager.md`).
//!
//! [`list`] searches channels, [`detail`] shows a channel, [`forms`] changes it. [`name`] and [`message_rows`] format
//! names and messages, without I/O.

mod detail;
mod forms;
mod list;
mod message_rows;
mod name;
mod texts;

use axum::routing::{get, post};

use super::context::PageContext;
use super::route::{FormRetry, Route};
use crate::names::cursor_before;

/// Maximum number of rows in each list.
const PAGE_ROWS: u32 = 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view("/web/channels", get(list::show)),
        Route::view("/web/channels/{kind}/{id}", get(detail::show)),
        Route::form("/web/channels/make", post(forms::create), FormRetry::Never),
        Route::form("/web/channels/members", post(forms::change_members), FormRetry::Never),
        Route::form("/web/channels/send", post(forms::send), FormRetry::Never),
        Route::form("/web/channels/ban", post(forms::ban), FormRetry::Never),
        Route::form("/web/channels/delete", post(forms::delete), FormRetry::Never),
        Route::form("/web/channels/texts", post(forms::reveal_content), FormRetry::Never),
    ]
}

/// URL of the current page. Its links keep all parameters except those that they change.
struct PageUrl {
    path: String,
    params: Vec<(String, String)>,
}

impl PageUrl {
    fn from_context(ctx: &PageContext) -> Self {
        let (path, query) = ctx.request.url.split_once('?').unwrap_or((&ctx.request.url, ""));
        Self { path: path.to_owned(), params: form_urlencoded::parse(query.as_bytes()).into_owned().collect() }
    }

    /// Returns a parameter of the query. Empty: it is missing.
    fn get(&self, name: &str) -> &str {
        self.params.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns the URL with this parameter changed, or removed if `value` is empty. Following the link closes any open
    /// dialog (`ask`).
    fn with_param(&self, name: &str, value: &str) -> String {
        let unchanged = self.params.iter().filter(|(key, value)| !value.is_empty() && key != name && key != "ask");
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(unchanged);
        if !value.is_empty() {
            query.append_pair(name, value);
        }
        let query = query.finish();
        if query.is_empty() { self.path.clone() } else { format!("{}?{query}", self.path) }
    }

    /// Returns the URL of the first page of another user list of this channel.
    fn with_list(&self, name: &str) -> String {
        Self {
            path: self.path.clone(),
            params: self.params.iter().filter(|(key, _)| key != "after").cloned().collect(),
        }
        .with_param("list", name)
    }

    /// Returns the URL with the list starting at the member in the search field. `None`: the field is empty.
    fn jump_to_member(&self) -> Option<String> {
        let member = Some(self.get("member").trim()).filter(|member| !member.is_empty())?;
        let params = self.params.iter().filter(|(key, _)| key != "member").cloned().collect();
        Some(Self { path: self.path.clone(), params }.with_param("after", &cursor_before(member)))
    }

    /// Returns the name of the open dialog, or an empty text if none is open.
    fn dialog(&self) -> &str {
        self.get("ask").split(' ').next().unwrap_or_default()
    }

    /// Returns the argument of the open dialog, such as a uid. If the dialog is reopened after invalid input, this is
    /// the operator's earlier choice.
    fn dialog_arg(&self) -> &str {
        self.get("ask").split_once(' ').map_or("", |(_, arg)| arg)
    }

    /// Returns the URL that opens the dialog `dialog` with the argument `arg`.
    fn open_dialog(&self, dialog: &str, arg: &str) -> String {
        self.with_param("ask", &format!("{dialog} {arg}"))
    }

    /// Returns the URL with the dialog closed.
    fn close_dialog(&self) -> String {
        self.with_param("ask", "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_preserve_other_query_parameters() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let url = PageUrl {
            path: "/web/channels".into(),
            params: vec![pair("q", "a&b"), pair("type", ""), pair("ask", "new")],
        };
        assert_eq!((url.get("q"), url.get("none")), ("a&b", ""));
        assert_eq!(url.with_param("after", "é"), "/web/channels?q=a%26b&after=%C3%A9");
        assert_eq!(url.with_param("ask", "ban"), "/web/channels?q=a%26b&ask=ban");
        let dialog_url = url.open_dialog("remove", "a b");
        assert_eq!(dialog_url, "/web/channels?q=a%26b&ask=remove+a+b");
        let with_dialog = PageUrl { path: String::new(), params: vec![pair("ask", "remove a b")] };
        assert_eq!(
            (with_dialog.dialog(), with_dialog.dialog_arg(), url.dialog(), url.dialog_arg()),
            ("remove", "a b", "new", "")
        );
        let member = PageUrl { path: "/c".into(), params: vec![pair("list", "denied"), pair("member", " b ")] };
        assert_eq!(
            (member.jump_to_member().as_deref(), url.jump_to_member()),
            (Some("/c?list=denied&after=a%F4%8F%BF%BF"), None)
        );
        assert_eq!(
            (url.with_param("q", ""), url.close_dialog()),
            ("/web/channels".into(), "/web/channels?q=a%26b".into())
        );
    }
}
