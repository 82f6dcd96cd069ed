//! Plugins and their connections. Decides which connection gets calls. No I/O.
//!
//! A plugin may have several connections: it may reconnect before the end of the old connection is noticed, an old process may still be running, or a
//! developer may start a second copy. The newest connection is *active*. The others are *parked*: the host answers their heartbeats and requests, but
//! does not call them. When the active connection ends, the newest parked one becomes active.
//!
//! Parked connections must not be closed. Their process would reconnect at once and become the active one. Then two processes would replace each
//! other forever (`docs/protocol/plugins.md` §4.4).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wk_config::PluginOrder;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as kit;

use crate::breaker::Breaker;
use crate::calls::{Callee, Tally};
use crate::conn::Conn;
use crate::pace::Pace;
use crate::record::Record;

/// Methods that a plugin can implement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Method {
    /// The plugin sees each message before it is stored, and can change or refuse it.
    Send,
    /// The plugin gets stored messages.
    PersistAfter,
    /// The plugin answers for the users that are bound to it.
    Receive,
    /// The plugin has HTTP routes and pages.
    Route,
}

impl Method {
    pub(crate) const ALL: [Self; 4] = [Self::Send, Self::PersistAfter, Self::Receive, Self::Route];

    /// Name of the method in the plugin protocol.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Send => "Send",
            Self::PersistAfter => "PersistAfter",
            Self::Receive => "Receive",
            Self::Route => "Route",
        }
    }

    /// Path of requests for this method.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Send => "/plugin/send",
            Self::PersistAfter => "/plugin/persist_after",
            Self::Receive => "/plugin/receive",
            Self::Route => "/plugin/route",
        }
    }
}

/// Reason why a plugin cannot be called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absent {
    /// There is no such plugin.
    Unknown,
    Disabled,
    Offline,
    /// The plugin's process has just started and is still initializing (warming up). It can be called at this time at the latest.
    Warming(Instant),
}

/// All plugins of a node. `C` is the type of a connection.
#[derive(Debug)]
pub(crate) struct Registry<C> {
    plugins: BTreeMap<String, Plugin<C>>,
    rules: Rules,
}

/// Operator's settings for all plugins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    /// Maximum time that a new process may need to warm up.
    pub(crate) warmup: Duration,
    /// Order in which plugins are asked.
    pub(crate) order: PluginOrder,
}

#[derive(Debug)]
pub(crate) struct Plugin<C> {
    pub(crate) record: Record,
    /// Registered connections, oldest first.
    links: Vec<Link<C>>,
    /// Process id of the last connection that has ended, and the end of its warm-up time. If this process reconnects, it does not warm up again.
    gone: Option<(Option<u32>, Instant)>,
    /// When the plugin was last connected. Unit: ms since 1970. 0: not since the start of the host.
    pub(crate) seen_ms: i64,
    /// Times at which connections were closed because they did not register.
    closes: Vec<Instant>,
    /// Statistics of the calls, for each [`Method`].
    tallies: [Tally; Method::ALL.len()],
    /// Circuit breaker. It is used only for [`Method::Send`], because a client waits for these calls.
    pub(crate) breaker: Breaker,
    /// True once the plugin has a cursor in the journal of stored messages.
    pub(crate) follows: bool,
    /// Rate limit for messages to users, see [`Pace`].
    pub(crate) pace: Pace,
}

#[derive(Debug)]
struct Link<C> {
    conn: C,
    pid: Option<u32>,
    warm_at: Instant,
    since_ms: i64,
}

impl<C> Plugin<C> {
    fn new(record: Record) -> Self {
        let (tallies, breaker, pace) = Default::default();
        Self { record, links: Vec::new(), gone: None, seen_ms: 0, closes: Vec::new(), tallies, breaker, follows: false, pace }
    }

    /// Whether the plugin implements the method.
    pub(crate) fn has(&self, method: Method) -> bool {
        self.record.methods.iter().any(|name| name == method.name())
    }

    /// Statistics of the calls to a method.
    pub(crate) fn tally(&mut self, method: Method) -> &mut Tally {
        let [send, persist_after, receive, route] = &mut self.tallies;
        match method {
            Method::Send => send,
            Method::PersistAfter => persist_after,
            Method::Receive => receive,
            Method::Route => route,
        }
    }

    /// Statistics of all methods, for operators.
    pub(crate) fn tallies(&self) -> impl Iterator<Item = pb::Calls> {
        let paused = |method| method == Method::Send && self.breaker.pauses();
        Method::ALL.into_iter().zip(&self.tallies).filter_map(move |(method, tally)| tally.shown(method, paused(method)))
    }

    /// Returns a recent call error, for operators. Empty if there is none.
    pub(crate) fn trouble(&self, now: Instant) -> String {
        let mut all = Method::ALL.into_iter().zip(&self.tallies);
        all.find_map(|(method, tally)| Some(format!("{}: {}", method.name(), tally.trouble(now)?))).unwrap_or_default()
    }

    /// False while a plugin with `PersistAfter` has no cursor in the journal yet, and so could miss stored messages.
    pub(crate) fn is_set_up(&self) -> bool {
        self.follows || !self.has(Method::PersistAfter)
    }

    /// Returns the time since the plugin was last connected. `None`: it is connected.
    pub(crate) fn away(&self, now_ms: i64) -> Option<Duration> {
        self.links.is_empty().then(|| Duration::from_millis(u64::try_from(now_ms - self.seen_ms).unwrap_or(0)))
    }

    /// Process id and start time of the active connection.
    pub(crate) fn active(&self) -> Option<(Option<u32>, i64)> {
        self.links.last().map(|link| (link.pid, link.since_ms))
    }

    /// Returns the connection for calls, if the plugin is ready.
    pub(crate) fn callable(&self, now: Instant) -> Result<&C, Absent> {
        match self.links.last() {
            _ if !self.record.enabled => Err(Absent::Disabled),
            None => Err(Absent::Offline),
            Some(link) if link.warm_at > now => Err(Absent::Warming(link.warm_at)),
            Some(link) => Ok(&link.conn),
        }
    }

    /// Returns the active connection, even if the plugin is warming up or disabled. Used to configure or stop the plugin.
    pub(crate) fn connected(&self) -> Option<&C> {
        self.links.last().map(|link| &link.conn)
    }
}

impl<C: Clone + PartialEq> Registry<C> {
    /// Creates the registry from the records.
    pub(crate) fn new(records: Vec<Record>, rules: Rules) -> Self {
        let plugins = records.into_iter().map(|record| (record.no.clone(), Plugin::new(record))).collect();
        Self { plugins, rules }
    }

    pub(crate) fn get(&self, no: &str) -> Option<&Plugin<C>> {
        self.plugins.get(no)
    }

    /// Returns a plugin, to change its data.
    pub(crate) fn get_mut(&mut self, no: &str) -> Option<&mut Plugin<C>> {
        self.plugins.get_mut(no)
    }

    /// Returns all plugins, ordered by `plugin_no`.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Plugin<C>> {
        self.plugins.values()
    }

    /// Registers a connection for the plugin `info.no`, which must be valid. A connection may register more than once. Returns true if the record has
    /// changed.
    pub(crate) fn register(&mut self, conn: &C, pid: Option<u32>, info: kit::PluginInfo, now: Instant, now_ms: i64) -> bool {
        let no = info.no.clone();
        let known = self.plugins.contains_key(&no);
        let plugin =
            self.plugins.entry(no.clone()).or_insert_with(|| Plugin::new(Record { no, created_at_ms: now_ms, ..Record::default() }));
        let same_process = |of: Option<u32>| pid.is_some() && of == pid;
        let earlier = plugin.links.iter().find(|link| same_process(link.pid)).map(|link| link.warm_at);
        let warm_at = earlier.or_else(|| plugin.gone.filter(|(of, _)| same_process(*of)).map(|(_, warm_at)| warm_at));
        if warm_at.is_none() {
            // This is a new process, so clear the call errors of the previous one.
            plugin.tallies.iter_mut().for_each(|tally| tally.keep(None));
        }
        let since_ms = plugin.links.iter().find(|link| link.conn == *conn).map_or(now_ms, |link| link.since_ms);
        plugin.links.retain(|link| link.conn != *conn);
        plugin.links.push(Link { conn: conn.clone(), pid, warm_at: warm_at.unwrap_or(now + self.rules.warmup), since_ms });
        plugin.seen_ms = now_ms;
        plugin.record.learn(info, now_ms) || !known
    }

    /// Removes a connection that has ended or wants no more calls.
    pub(crate) fn leave(&mut self, no: &str, conn: &C, now_ms: i64) {
        if let Some(plugin) = self.plugins.get_mut(no)
            && let Some(index) = plugin.links.iter().position(|link| link.conn == *conn)
        {
            let link = plugin.links.remove(index);
            plugin.gone = Some((link.pid, link.warm_at));
            plugin.seen_ms = now_ms;
        }
    }

    /// Removes and returns the connections of the processes whose id matches `is_it`, so that they get no more calls.
    pub(crate) fn retire(&mut self, is_it: impl Fn(u32) -> bool) -> Vec<C> {
        let links = self.plugins.values_mut().map(|plugin| &mut plugin.links);
        links
            .flat_map(|links| links.extract_if(.., |link| link.pid.is_some_and(&is_it)).map(|link| link.conn).collect::<Vec<_>>())
            .collect()
    }

    /// Marks a process as ready for calls.
    pub(crate) fn warmed(&mut self, pid: u32, now: Instant) {
        let links = self.plugins.values_mut().flat_map(|plugin| &mut plugin.links);
        for link in links.filter(|link| link.pid == Some(pid)) {
            link.warm_at = link.warm_at.min(now);
        }
    }

    /// Returns the plugin that has a connection from this process.
    pub(crate) fn at_pid(&mut self, pid: u32) -> Option<&mut Plugin<C>> {
        self.plugins.values_mut().find(|plugin| plugin.links.iter().any(|link| link.pid == Some(pid)))
    }

    /// Removes a plugin. Its connections stay open, but get no calls.
    pub(crate) fn forget(&mut self, no: &str) {
        self.plugins.remove(no);
    }

    /// True if a connection that has not registered may be closed, which makes the plugin reconnect. At most `max` connections of a plugin are closed
    /// within `window`.
    pub(crate) fn may_close(&mut self, no: &str, now: Instant, max: usize, window: Duration) -> bool {
        let Some(plugin) = self.plugins.get_mut(no) else { return true };
        plugin.closes.retain(|closed| now < *closed + window);
        let may = plugin.closes.len() < max;
        if may {
            plugin.closes.push(now);
        }
        may
    }

    /// Returns the enabled plugins that implement `method`, in the order in which they are asked. Plugins with equal priority are ordered by
    /// `plugin_no`.
    pub(crate) fn in_order(&self, method: Method) -> Vec<&Plugin<C>> {
        let mut plugins: Vec<_> = self.all().filter(|plugin| plugin.record.enabled && plugin.has(method)).collect();
        plugins.sort_by_key(|plugin| match self.rules.order {
            PluginOrder::Desc => -i64::from(plugin.record.priority),
            PluginOrder::Legacy => plugin.record.priority.into(),
        });
        plugins
    }
}

impl Registry<Conn> {
    /// Returns the plugins that must see a message now, in order. Plugins that cannot be called are skipped.
    ///
    /// # Errors
    /// `plugin_no` of the first plugin in `required` that cannot be called.
    pub(crate) fn seers<'a>(&self, required: &'a [String], now: Instant) -> Result<Vec<Callee>, &'a str> {
        let away = |no: &&String| self.get(no).is_none_or(|plugin| plugin.callable(now).is_err());
        if let Some(missing) = required.iter().find(away) {
            return Err(missing);
        }
        let callee = |plugin: &Plugin<Conn>| Some(Callee { no: plugin.record.no.clone(), conn: plugin.callable(now).ok()?.clone() });
        Ok(self.in_order(Method::Send).into_iter().filter_map(callee).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WARMUP: Duration = Duration::from_secs(3);

    fn info(no: &str, priority: i32) -> kit::PluginInfo {
        kit::PluginInfo { no: no.into(), priority, methods: vec!["Send".into()], ..kit::PluginInfo::default() }
    }

    fn registry() -> (Registry<u32>, Instant) {
        (Registry::new(Vec::new(), Rules { warmup: WARMUP, order: PluginOrder::Desc }), Instant::now())
    }

    #[test]
    fn the_newest_connection_is_called_and_the_one_before_takes_over() {
        let (mut registry, now) = registry();
        let later = now + WARMUP;
        assert!(registry.register(&1, Some(10), info("a", 0), now, 5));
        assert!(!registry.register(&2, Some(11), info("a", 0), now, 6), "nothing new");
        assert_eq!(registry.get("a").unwrap().callable(later), Ok(&2));
        registry.leave("a", &2, 7);
        assert_eq!(registry.get("a").unwrap().callable(later), Ok(&1));
        registry.leave("a", &2, 7);
        registry.leave("a", &1, 8);
        assert_eq!(registry.get("a").unwrap().callable(later), Err(Absent::Offline));
        assert_eq!(registry.get("a").unwrap().record.created_at_ms, 5);
    }

    /// The end of an old connection may be noticed only after the next one has registered.
    #[test]
    fn the_late_end_of_an_old_connection_changes_nothing() {
        let (mut registry, now) = registry();
        registry.register(&1, Some(10), info("a", 0), now, 5);
        registry.register(&2, Some(10), info("a", 0), now, 6);
        registry.leave("a", &1, 7);
        assert_eq!(registry.get("a").unwrap().callable(now + WARMUP), Ok(&2));
    }

    #[test]
    fn a_process_warms_up_once() {
        let (mut registry, now) = registry();
        registry.register(&1, Some(10), info("a", 0), now, 5);
        let callable = |registry: &Registry<u32>, at| registry.get("a").unwrap().callable(at).copied();
        assert_eq!(callable(&registry, now), Err(Absent::Warming(now + WARMUP)));
        registry.warmed(10, now + Duration::from_secs(1));
        assert_eq!(callable(&registry, now + Duration::from_secs(1)), Ok(1));
        registry.leave("a", &1, 6);
        registry.register(&2, Some(10), info("a", 0), now + WARMUP, 7);
        assert_eq!(callable(&registry, now + WARMUP), Ok(2), "the same process is back");
        registry.leave("a", &2, 6);
        registry.register(&3, Some(12), info("a", 0), now + WARMUP, 8);
        assert_eq!(callable(&registry, now + WARMUP), Err(Absent::Warming(now + 2 * WARMUP)));
    }

    #[test]
    fn plugins_are_asked_by_priority_and_number() {
        let vectors: serde_json::Value = serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        let order = &vectors["hook_order"];
        let (mut registry, now) = registry();
        for (conn, plugin) in (0..).zip(order["plugins"].as_array().unwrap()) {
            let priority = i32::try_from(plugin["priority"].as_i64().unwrap()).unwrap();
            registry.register(&conn, None, info(plugin["no"].as_str().unwrap(), priority), now, 1);
        }
        let asked = |registry: &Registry<u32>| -> Vec<_> {
            registry.in_order(Method::Send).iter().map(|plugin| plugin.record.no.clone()).collect()
        };
        assert_eq!(serde_json::json!(asked(&registry)), order["order_descending"]);
        registry.rules.order = PluginOrder::Legacy;
        assert_eq!(serde_json::json!(asked(&registry)), order["order_legacy_ascending"]);
        assert!(registry.in_order(Method::Route).is_empty());
        registry.get_mut("p.a").unwrap().record.enabled = false;
        assert_eq!(registry.in_order(Method::Send).len(), 3);
    }

    #[test]
    fn a_connection_that_never_registers_is_left_alone_after_a_few_tries() {
        let (mut registry, now) = registry();
        registry.register(&1, None, info("a", 0), now, 5);
        let window = Duration::from_secs(60);
        let mut may_close = |now| registry.may_close("a", now, 2, window);
        assert!(may_close(now) && may_close(now) && !may_close(now));
        assert!(may_close(now + window));
    }
}
