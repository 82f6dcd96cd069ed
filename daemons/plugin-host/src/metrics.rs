//! Metrics of the plugin host.

use wk_telemetry::{CounterGrid, HistogramVec, IntCounter, IntGauge, LATENCY_BUCKETS_S, Metrics};

use crate::registry::Method;

#[derive(Debug, Clone)]
pub(crate) struct PluginMetrics {
    /// Number of registered plugins.
    pub(crate) registered_plugins: IntGauge,
    /// Number of plugins that report a problem.
    pub(crate) failing_plugins: IntGauge,
    /// Number of messages for bound users that reached no plugin.
    pub(crate) dropped_messages: IntCounter,
    /// Number of calls to plugins, by [`Method`] and result.
    pub(crate) calls: CounterGrid,
    /// Duration of the calls, by [`Method`].
    pub(crate) call_seconds: HistogramVec,
    /// Number of stored messages that plugins have not accepted yet.
    pub(crate) waiting_messages: IntGauge,
    /// Number of journal entries that could not be read.
    pub(crate) unreadable_entries: IntCounter,
}

impl PluginMetrics {
    pub(crate) fn register(metrics: &Metrics) -> Self {
        let methods = Method::ALL.map(Method::name);
        let method = ("method", methods.as_slice());
        Self {
            registered_plugins: metrics.gauge("wk_plugin_host_plugins", "Plugins that run and have registered."),
            failing_plugins: metrics.gauge("wk_plugin_host_failing_plugins", "Plugins that run, but report a problem."),
            dropped_messages: metrics.counter(
                "wk_plugin_host_dropped_messages_total",
                "Messages for bound users that were dropped: the queue was full, or no plugin was ready (Receive).",
            ),
            calls: metrics.counter_grid(
                "wk_plugin_host_calls_total",
                "Calls to plugins, by outcome.",
                method,
                ("outcome", &["answered", "failed"]),
            ),
            call_seconds: metrics.histogram_vec(
                "wk_plugin_host_call_seconds",
                "Duration of plugin calls. Unit: s.",
                LATENCY_BUCKETS_S,
                method,
            ),
            waiting_messages: metrics.gauge(
                "wk_plugin_host_waiting_messages",
                "Stored messages that plugins have not accepted yet (PersistAfter).",
            ),
            unreadable_entries: metrics.counter(
                "wk_plugin_host_unreadable_total",
                "Records of stored messages that could not be read for plugins.",
            ),
        }
    }
}
