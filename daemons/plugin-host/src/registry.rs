//! Plugins and their connections. Decides which connection gets calls. No I/O.
//!
//! A plugin may have several connections: it may reconnect before the end of the old connection is noticed, an old
//! process may still be running, or a developer may start a second process. The newest connection is *active*. The
//! others are *parked*: the host answers their heartbeats and requests, but does not call them. When the active
//! connection ends, the newest parked one becomes active.
//!
//! Parked connections must not be closed. Their process would reconnect at once and become the active one. Then two
//! processes would replace each other forever (`docs/reference/plugin-protocol.md` §3.3).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wk_config::PluginOrder;
use wk_proto::plugin::v1 as pb;
use wk_proto::wkplugin as plugin_pb;
use wk_proto::{Reason, reasons};

use crate::calls::{CallStats, ReadyPlugin};
use crate::circuit_breaker::CircuitBreaker;
use crate::conn::Conn;
use crate::plugin_record::PluginRecord;
use crate::receive_limiter::ReceiveLimiter;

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
pub(crate) enum Unavailable {
    /// There is no such plugin.
    Unknown,
    Disabled,
    Offline,
    /// The plugin's process has just started and is still initializing (warming up). It can be called at this time at
    /// the latest.
    WarmingUp(Instant),
}

/// All plugins of a node. `C` is the type of a connection.
#[derive(Debug)]
pub(crate) struct Registry<C> {
    plugins: BTreeMap<String, Plugin<C>>,
    config: RegistryConfig,
}

/// Operator's settings for all plugins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegistryConfig {
    /// Maximum time that a new process may need to warm up.
    pub(crate) warmup: Duration,
    /// Order in which plugins are asked.
    pub(crate) order: PluginOrder,
}

#[derive(Debug)]
pub(crate) struct Plugin<C> {
    pub(crate) record: PluginRecord,
    /// Registered connections, oldest first.
    registrations: Vec<Registration<C>>,
    /// Process id of the last connection that has ended, and the end of its warm-up time. If this process reconnects,
    /// it does not warm up again.
    last_process: Option<(Option<u32>, Instant)>,
    /// When the plugin was last connected. Unit: ms since 1970. 0: not since the start of the host.
    pub(crate) last_seen_ms: i64,
    /// Times at which connections were closed because they did not register.
    forced_closes: Vec<Instant>,
    /// Statistics of the calls, for each [`Method`].
    stats: [CallStats; Method::ALL.len()],
    /// Circuit breaker. It is used only for [`Method::Send`], because a client waits for these calls.
    pub(crate) breaker: CircuitBreaker,
    /// True once the plugin has a cursor in the journal of stored messages.
    pub(crate) is_subscribed: bool,
    /// Rate limit for messages to users, see [`ReceiveLimiter`].
    pub(crate) receive_limiter: ReceiveLimiter,
}

#[derive(Debug)]
struct Registration<C> {
    conn: C,
    pid: Option<u32>,
    ready_at: Instant,
    connected_at_ms: i64,
    /// See [`Plugin::problem`]. Empty: there is none.
    problem: String,
}

impl<C> Plugin<C> {
    fn new(record: PluginRecord) -> Self {
        let (stats, breaker, receive_limiter) = Default::default();
        Self {
            record,
            registrations: Vec::new(),
            last_process: None,
            last_seen_ms: 0,
            forced_closes: Vec::new(),
            stats,
            breaker,
            is_subscribed: false,
            receive_limiter,
        }
    }

    /// Whether the plugin implements the method.
    pub(crate) fn implements(&self, method: Method) -> bool {
        self.record.methods.iter().any(|name| name == method.name())
    }

    /// Statistics of the calls to a method.
    pub(crate) fn stats_mut(&mut self, method: Method) -> &mut CallStats {
        let [send, persist_after, receive, route] = &mut self.stats;
        match method {
            Method::Send => send,
            Method::PersistAfter => persist_after,
            Method::Receive => receive,
            Method::Route => route,
        }
    }

    /// Statistics of all methods, for operators.
    pub(crate) fn stats_to_proto(&self) -> impl Iterator<Item = pb::Calls> {
        let paused = |method| method == Method::Send && self.breaker.is_open();
        Method::ALL
            .into_iter()
            .zip(&self.stats)
            .filter_map(move |(method, stats)| stats.to_proto(method, paused(method)))
    }

    /// Returns a recent call error, for operators. Empty if there is none.
    pub(crate) fn recent_error(&self, now: Instant) -> Reason {
        let mut methods = Method::ALL.into_iter().zip(&self.stats);
        methods
            .find_map(|(method, stats)| Some(reasons::with_detail(method.name(), stats.recent_error(now)?)))
            .unwrap_or_default()
    }

    /// Returns the reason that the active connection has reported for not doing its work.
    pub(crate) fn problem(&self) -> Option<&str> {
        Some(&*self.registrations.last()?.problem).filter(|problem| self.record.enabled && !problem.is_empty())
    }

    /// False while a plugin with `PersistAfter` has no cursor in the journal yet, and so could miss stored messages.
    pub(crate) fn is_subscription_ready(&self) -> bool {
        self.is_subscribed || !self.implements(Method::PersistAfter)
    }

    /// Returns the time since the plugin was last connected. `None`: it is connected.
    pub(crate) fn offline_for(&self, now_ms: i64) -> Option<Duration> {
        if !self.registrations.is_empty() {
            return None;
        }
        Some(Duration::from_millis(u64::try_from(now_ms - self.last_seen_ms).unwrap_or(0)))
    }

    /// Process id and start time of the active connection.
    pub(crate) fn active_process(&self) -> Option<(Option<u32>, i64)> {
        self.registrations.last().map(|entry| (entry.pid, entry.connected_at_ms))
    }

    /// Returns the connection for calls, if the plugin is ready.
    pub(crate) fn ready_conn(&self, now: Instant) -> Result<&C, Unavailable> {
        match self.registrations.last() {
            _ if !self.record.enabled => Err(Unavailable::Disabled),
            None => Err(Unavailable::Offline),
            Some(entry) if entry.ready_at > now => Err(Unavailable::WarmingUp(entry.ready_at)),
            Some(entry) => Ok(&entry.conn),
        }
    }

    /// Returns the active connection, even if the plugin is warming up or disabled. Used to configure or stop the
    /// plugin.
    pub(crate) fn active_conn(&self) -> Option<&C> {
        self.registrations.last().map(|entry| &entry.conn)
    }
}

impl<C: Clone + PartialEq> Registry<C> {
    /// Creates the registry from the records.
    pub(crate) fn new(records: Vec<PluginRecord>, config: RegistryConfig) -> Self {
        let plugins = records.into_iter().map(|record| (record.no.clone(), Plugin::new(record))).collect();
        Self { plugins, config }
    }

    pub(crate) fn get(&self, plugin_no: &str) -> Option<&Plugin<C>> {
        self.plugins.get(plugin_no)
    }

    /// Returns a plugin, to change its data.
    pub(crate) fn get_mut(&mut self, plugin_no: &str) -> Option<&mut Plugin<C>> {
        self.plugins.get_mut(plugin_no)
    }

    /// Returns all plugins, ordered by `plugin_no`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Plugin<C>> {
        self.plugins.values()
    }

    /// Registers a connection for the plugin `info.no`, which must be valid. A connection may register more than once.
    /// Returns true if the record has changed.
    pub(crate) fn register(
        &mut self,
        conn: &C,
        pid: Option<u32>,
        info: plugin_pb::PluginInfo,
        now: Instant,
        now_ms: i64,
    ) -> bool {
        let plugin_no = info.no.clone();
        let is_known = self.plugins.contains_key(&plugin_no);
        let plugin = self.plugins.entry(plugin_no.clone()).or_insert_with(|| {
            Plugin::new(PluginRecord { no: plugin_no, created_at_ms: now_ms, ..PluginRecord::default() })
        });
        let same_process = |other_pid: Option<u32>| pid.is_some() && other_pid == pid;
        let same_process_ready_at =
            plugin.registrations.iter().find(|entry| same_process(entry.pid)).map(|entry| entry.ready_at);
        let ready_at = same_process_ready_at.or_else(|| {
            plugin.last_process.filter(|(other_pid, _)| same_process(*other_pid)).map(|(_, ready_at)| ready_at)
        });
        if ready_at.is_none() {
            // This is a new process, so clear the call errors of the previous one.
            plugin.stats.iter_mut().for_each(|stats| stats.set_last_error(None));
        }
        let connected_at_ms =
            plugin.registrations.iter().find(|entry| entry.conn == *conn).map_or(now_ms, |entry| entry.connected_at_ms);
        plugin.registrations.retain(|entry| entry.conn != *conn);
        plugin.registrations.push(Registration {
            conn: conn.clone(),
            pid,
            ready_at: ready_at.unwrap_or(now + self.config.warmup),
            connected_at_ms,
            problem: String::new(),
        });
        plugin.last_seen_ms = now_ms;
        plugin.record.update_from(info, now_ms) || !is_known
    }

    /// Removes a connection that has ended or wants no more calls.
    pub(crate) fn unregister(&mut self, plugin_no: &str, conn: &C, now_ms: i64) {
        if let Some(plugin) = self.plugins.get_mut(plugin_no)
            && let Some(index) = plugin.registrations.iter().position(|entry| entry.conn == *conn)
        {
            let entry = plugin.registrations.remove(index);
            plugin.last_process = Some((entry.pid, entry.ready_at));
            plugin.last_seen_ms = now_ms;
        }
    }

    /// Removes and returns the connections of the processes whose id matches `is_match`, so that they get no more
    /// calls.
    pub(crate) fn unregister_processes(&mut self, is_match: impl Fn(u32) -> bool) -> Vec<C> {
        let registrations = self.plugins.values_mut().map(|plugin| &mut plugin.registrations);
        registrations
            .flat_map(|registrations| {
                registrations
                    .extract_if(.., |entry| entry.pid.is_some_and(&is_match))
                    .map(|entry| entry.conn)
                    .collect::<Vec<_>>()
            })
            .collect()
    }

    /// Replaces the problem of a connection. Returns whether it has changed.
    pub(crate) fn set_problem(&mut self, conn: &C, problem: &str) -> bool {
        let mut registrations = self.plugins.values_mut().flat_map(|plugin| &mut plugin.registrations);
        let entry = registrations.find(|entry| entry.conn == *conn);
        entry.is_some_and(|entry| std::mem::replace(&mut entry.problem, problem.to_owned()) != problem)
    }

    /// Marks a process as ready for calls.
    pub(crate) fn mark_warmed_up(&mut self, pid: u32, now: Instant) {
        let registrations = self.plugins.values_mut().flat_map(|plugin| &mut plugin.registrations);
        for entry in registrations.filter(|entry| entry.pid == Some(pid)) {
            entry.ready_at = entry.ready_at.min(now);
        }
    }

    /// Returns the plugin that has a connection from this process.
    pub(crate) fn find_by_pid(&mut self, pid: u32) -> Option<&mut Plugin<C>> {
        self.plugins.values_mut().find(|plugin| plugin.registrations.iter().any(|entry| entry.pid == Some(pid)))
    }

    /// Removes a plugin. Its connections stay open, but get no calls.
    pub(crate) fn remove(&mut self, plugin_no: &str) {
        self.plugins.remove(plugin_no);
    }

    /// True if a connection that has not registered may be closed, which makes the plugin reconnect. At most `max`
    /// connections of a plugin are closed within `window`.
    pub(crate) fn allow_forced_close(&mut self, plugin_no: &str, now: Instant, max: usize, window: Duration) -> bool {
        let Some(plugin) = self.plugins.get_mut(plugin_no) else { return true };
        plugin.forced_closes.retain(|closed_at| now < *closed_at + window);
        let is_allowed = plugin.forced_closes.len() < max;
        if is_allowed {
            plugin.forced_closes.push(now);
        }
        is_allowed
    }

    /// Returns the enabled plugins that implement `method`, in the order in which they are asked. Plugins with equal
    /// priority are ordered by `plugin_no`.
    pub(crate) fn by_priority(&self, method: Method) -> Vec<&Plugin<C>> {
        let mut plugins: Vec<_> =
            self.iter().filter(|plugin| plugin.record.enabled && plugin.implements(method)).collect();
        plugins.sort_by_key(|plugin| match self.config.order {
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
    pub(crate) fn send_hook_plugins<'a>(
        &self,
        required: &'a [String],
        now: Instant,
    ) -> Result<Vec<ReadyPlugin>, &'a str> {
        let is_unavailable =
            |plugin_no: &&String| self.get(plugin_no).is_none_or(|plugin| plugin.ready_conn(now).is_err());
        if let Some(missing) = required.iter().find(is_unavailable) {
            return Err(missing);
        }
        Ok(self.by_priority(Method::Send).into_iter().filter_map(|plugin| to_ready_plugin(plugin, now)).collect())
    }
}

fn to_ready_plugin(plugin: &Plugin<Conn>, now: Instant) -> Option<ReadyPlugin> {
    Some(ReadyPlugin { plugin_no: plugin.record.no.clone(), conn: plugin.ready_conn(now).ok()?.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const WARMUP: Duration = Duration::from_secs(3);

    fn info(plugin_no: &str, priority: i32) -> plugin_pb::PluginInfo {
        plugin_pb::PluginInfo {
            no: plugin_no.into(),
            priority,
            methods: vec!["Send".into()],
            ..plugin_pb::PluginInfo::default()
        }
    }

    fn registry() -> (Registry<u32>, Instant) {
        (Registry::new(Vec::new(), RegistryConfig { warmup: WARMUP, order: PluginOrder::Desc }), Instant::now())
    }

    #[test]
    fn newest_connection_is_active_and_previous_is_fallback() {
        let (mut registry, now) = registry();
        let later = now + WARMUP;
        assert!(registry.register(&1, Some(10), info("a", 0), now, 5));
        assert!(!registry.register(&2, Some(11), info("a", 0), now, 6), "nothing new");
        assert_eq!(registry.get("a").unwrap().ready_conn(later), Ok(&2));
        registry.unregister("a", &2, 7);
        assert_eq!(registry.get("a").unwrap().ready_conn(later), Ok(&1));
        registry.unregister("a", &2, 7);
        registry.unregister("a", &1, 8);
        assert_eq!(registry.get("a").unwrap().ready_conn(later), Err(Unavailable::Offline));
        assert_eq!(registry.get("a").unwrap().record.created_at_ms, 5);
    }

    /// The end of an old connection may be noticed only after the next one has registered.
    #[test]
    fn late_close_of_old_connection_is_ignored() {
        let (mut registry, now) = registry();
        registry.register(&1, Some(10), info("a", 0), now, 5);
        registry.register(&2, Some(10), info("a", 0), now, 6);
        registry.unregister("a", &1, 7);
        assert_eq!(registry.get("a").unwrap().ready_conn(now + WARMUP), Ok(&2));
    }

    #[test]
    fn process_warms_up_only_once() {
        let (mut registry, now) = registry();
        registry.register(&1, Some(10), info("a", 0), now, 5);
        let ready_conn = |registry: &Registry<u32>, at| registry.get("a").unwrap().ready_conn(at).copied();
        assert_eq!(ready_conn(&registry, now), Err(Unavailable::WarmingUp(now + WARMUP)));
        registry.mark_warmed_up(10, now + Duration::from_secs(1));
        assert_eq!(ready_conn(&registry, now + Duration::from_secs(1)), Ok(1));
        registry.unregister("a", &1, 6);
        registry.register(&2, Some(10), info("a", 0), now + WARMUP, 7);
        assert_eq!(ready_conn(&registry, now + WARMUP), Ok(2), "the same process is back");
        registry.unregister("a", &2, 6);
        registry.register(&3, Some(12), info("a", 0), now + WARMUP, 8);
        assert_eq!(ready_conn(&registry, now + WARMUP), Err(Unavailable::WarmingUp(now + 2 * WARMUP)));
    }

    #[test]
    fn plugins_are_ordered_by_priority_then_plugin_no() {
        let vectors: serde_json::Value =
            serde_json::from_str(include_str!("../testdata/protocol/vectors.json")).unwrap();
        let order = &vectors["hook_order"];
        let (mut registry, now) = registry();
        for (conn, plugin) in (0..).zip(order["plugins"].as_array().unwrap()) {
            let priority = i32::try_from(plugin["priority"].as_i64().unwrap()).unwrap();
            registry.register(&conn, None, info(plugin["no"].as_str().unwrap(), priority), now, 1);
        }
        let call_order = |registry: &Registry<u32>| -> Vec<_> {
            registry.by_priority(Method::Send).iter().map(|plugin| plugin.record.no.clone()).collect()
        };
        assert_eq!(serde_json::json!(call_order(&registry)), order["order_descending"]);
        registry.config.order = PluginOrder::Legacy;
        assert_eq!(serde_json::json!(call_order(&registry)), order["order_legacy_ascending"]);
        assert!(registry.by_priority(Method::Route).is_empty());
        registry.get_mut("p.a").unwrap().record.enabled = false;
        assert_eq!(registry.by_priority(Method::Send).len(), 3);
    }

    #[test]
    fn forced_closes_are_limited_per_window() {
        let (mut registry, now) = registry();
        registry.register(&1, None, info("a", 0), now, 5);
        let window = Duration::from_secs(60);
        let mut try_close = |now| registry.allow_forced_close("a", now, 2, window);
        assert!(try_close(now));
        assert!(try_close(now));
        assert!(!try_close(now));
        assert!(try_close(now + window));
    }
}
