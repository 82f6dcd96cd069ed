//! Metrics of the plugin host.

use wk_telemetry::{CounterGrid, HistogramVec, IntCounter, IntGauge, LATENCY_BUCKETS_S, Metrics};

use crate::registry::Method;

#[derive(Debug, Clone)]
pub(crate) struct PluginMetrics {
    /// Number of registered plugins.
    pub(crate) registered: IntGauge,
    /// Number of calls to plugins, by [`Method`] and result.
    pub(crate) calls: CounterGrid,
    /// Duration of the calls, by [`Method`].
    pub(crate) seconds: HistogramVec,
    /// Number of stored messages that plugins have not accepted yet.
    pub(crate) waiting: IntGauge,
    /// Number of journal entries that could not be read.
    pub(crate) unreadable: IntCounter,
}

impl PluginMetrics {
    pub(crate) fn register(metrics: &Metrics) -> Self {
        let methods = Method::ALL.map(Method::name);
        let method = ("method", methods.as_slice());
        Self {
            registered: metrics.gauge("wk_plugin_host_plugins", "Plugins that run and have registered."),
            calls: metrics.counter_grid(
                "wk_plugin_host_calls_total",
                "Calls to plugins, by outcome.",
                method,
                ("outcome", &["answered", "failed"]),
            ),
            seconds: metrics.histogram_vec("wk_plugin_host_call_seconds", "Duration of plugin calls. Unit: s.", LATENCY_BUCKETS_S, method),
            waiting: metrics.gauge("wk_plugin_host_waiting_messages", "Stored messages that plugins have not accepted yet (PersistAfter)."),
            unreadable: metrics
                .counter("wk_plugin_host_unreadable_total", "Records of stored messages that could not be read for plugins."),
        }
    }
}
