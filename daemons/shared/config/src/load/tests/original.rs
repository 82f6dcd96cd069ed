//! Files with which the original starts.

use super::*;

#[test]
fn large_values_are_accepted() {
    let text = "connIdleTime: 48h\njwt: {expire: 876000h}\ntag: {expire: 48h}\nplugin: {timeout: 5m}\n\
        webhook: {msgNotifyEventRetryMaxCount: 3600, msgNotifyEventCountPerPush: 50000, \
        msgNotifyEventPushInterval: 2h, offlineAfter: 10s}\n\
        messageRetry: {interval: 876000h, scanInterval: 2h, maxCount: 4000000000}\n\
        conversation: {userMaxCount: 1000000}\ncluster: {slotReplicaCount: 9, channelReplicaCount: 9}\n";
    let config = load_yaml(text).unwrap().config;
    assert_eq!(Config::from_json(&config.to_json()).unwrap(), config);
}

#[test]
fn keys_without_effect_may_have_any_value() {
    let text = "cluster: {reqTimeout: 120s, pongMaxTick: -1, role: learner, slotCount: 100000, grpcAddr: 'b:1'}\n\
        conversation: {syncOnce: 200000, syncInterval: 5}\nmonitor: {on: false, addr: 'b:1'}\n\
        streamCache: {streamTimeout: 1m}\nlogger: {loki: {url: x, password: y}}\n";
    let loaded = load(&Inputs { file: Some(("w", text)), strict: true, ..Inputs::default() }).unwrap();
    assert!(loaded.warnings.contains(&"no effect: cluster.reqTimeout".to_owned()), "{:?}", loaded.warnings);
}
