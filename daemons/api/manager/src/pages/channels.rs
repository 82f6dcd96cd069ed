//! Channels: the list, and for each channel its members and messages (`docs/manager.md`).
//!
//! [`list`] searches channels, [`one`] shows a channel, [`orders`] changes it. [`name`] and [`lines`] format names and messages, without I/O.

mod lines;
mod list;
mod name;
mod one;
mod orders;
mod texts;

use axum::Router;
use axum::routing::{get, post};

use super::Pages;
use super::names::before;
use super::visit::Visit;

/// Maximum number of rows in each list.
const ROWS: u32 = 20;

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/channels", get(list::show))
        .route("/web/channels/{kind}/{id}", get(one::show))
        .route("/web/channels/make", post(orders::make))
        .route("/web/channels/members", post(orders::members))
        .route("/web/channels/send", post(orders::send))
        .route("/web/channels/ban", post(orders::ban))
        .route("/web/channels/delete", post(orders::delete))
        .route("/web/channels/texts", post(orders::texts))
}

/// Address of the current page. Its links keep all parameters except those that they change.
struct Asked {
    path: String,
    pairs: Vec<(String, String)>,
}

impl Asked {
    fn of(visit: &Visit) -> Self {
        let (path, query) = visit.look.here.split_once('?').unwrap_or((&visit.look.here, ""));
        Self { path: path.to_owned(), pairs: form_urlencoded::parse(query.as_bytes()).into_owned().collect() }
    }

    /// Returns a parameter of the query. Empty: it is missing.
    fn get(&self, name: &str) -> &str {
        self.pairs.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns the address with this parameter changed, or removed if `value` is empty. Following the link closes any open dialog (`ask`).
    fn with(&self, name: &str, value: &str) -> String {
        let kept = self.pairs.iter().filter(|(key, value)| !value.is_empty() && key != name && key != "ask");
        let changed = (!value.is_empty()).then_some((name, value));
        let pairs = kept.map(|(key, value)| (key.as_str(), value.as_str())).chain(changed);
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        if query.is_empty() { self.path.clone() } else { format!("{}?{query}", self.path) }
    }

    /// Returns the address of the first page of another user list of this channel.
    fn with_list(&self, name: &str) -> String {
        Self { path: self.path.clone(), pairs: self.pairs.iter().filter(|(key, _)| key != "after").cloned().collect() }.with("list", name)
    }

    /// Returns the address with the list starting at the member in the search field. `None`: the field is empty.
    fn at_member(&self) -> Option<String> {
        let member = Some(self.get("member").trim()).filter(|member| !member.is_empty())?;
        let pairs = self.pairs.iter().filter(|(key, _)| key != "member").cloned().collect();
        Some(Self { path: self.path.clone(), pairs }.with("after", &before(member)))
    }

    /// Returns the name of the open dialog, or an empty text if none is open.
    fn question(&self) -> &str {
        self.get("ask").split(' ').next().unwrap_or_default()
    }

    /// Returns the argument of the open dialog, such as a uid. If the dialog is reopened after invalid input, this is the operator's earlier choice.
    fn about(&self) -> &str {
        self.get("ask").split_once(' ').map_or("", |(_, about)| about)
    }

    /// Returns the address that opens the dialog `question` with the argument `about`.
    fn ask(&self, question: &str, about: &str) -> String {
        self.with("ask", &format!("{question} {about}"))
    }

    /// Returns the address with the dialog closed.
    fn back(&self) -> String {
        self.with("ask", "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_keep_the_rest_of_the_address() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let asked = Asked { path: "/web/channels".into(), pairs: vec![pair("q", "a&b"), pair("type", ""), pair("ask", "new")] };
        assert_eq!((asked.get("q"), asked.get("none")), ("a&b", ""));
        assert_eq!(asked.with("after", "é"), "/web/channels?q=a%26b&after=%C3%A9");
        assert_eq!(asked.with("ask", "ban"), "/web/channels?q=a%26b&ask=ban");
        let about = asked.ask("remove", "a b");
        assert_eq!(about, "/web/channels?q=a%26b&ask=remove+a+b");
        let open = Asked { path: String::new(), pairs: vec![pair("ask", "remove a b")] };
        assert_eq!((open.question(), open.about(), asked.question(), asked.about()), ("remove", "a b", "new", ""));
        let member = Asked { path: "/c".into(), pairs: vec![pair("list", "denied"), pair("member", " b ")] };
        assert_eq!((member.at_member().as_deref(), asked.at_member()), (Some("/c?list=denied&after=a%F4%8F%BF%BF"), None));
        assert_eq!((asked.with("q", ""), asked.back()), ("/web/channels".into(), "/web/channels?q=a%26b".into()));
    }
}
