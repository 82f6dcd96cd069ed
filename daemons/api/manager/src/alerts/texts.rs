//! Texts of alerts: titles and other fixed phrases, and a "resolved" text for each kind of problem.

use super::problems::Problem;
use crate::lang::{Lang, texts};
use crate::problems::key::ProblemKey;

texts! {
    alert_title(node, summary) = "WuKongIM node {node}: {summary}", "WuKongIM 节点 {node}：{summary}";
    alert_and_more(summary, count) = "{summary}, and {count} more", "{summary}，另有 {count} 项";
    alert_resolved(summary) = "Resolved: {summary}", "已解决：{summary}";
    alert_lasted(summary, time) = "{summary}, {time}", "{summary}，持续 {time}";
    alert_since(time) = "Since {time} UTC.", "始于 {time} UTC。";
    alert_from_to(from, to) = "From {from} to {to} UTC.", "{from} 至 {to} UTC。";
    alert_more(count) = "And {count} more.", "另有 {count} 项。";
    alert_test = "this is a test", "这是一条测试消息";
    alert_test_text(time) = "This test alert was sent at {time} UTC. No action is needed.",
        "有人在 {time} UTC 测试消息能否送达，一切正常。";
    process_recovered(name) = "{name} has recovered", "{name} 已恢复正常";
    webhook_caught_up(name) = "webhook {name} has caught up", "Webhook {name} 已无积压";
    dead_letters_cleared(name) = "webhook {name} has no dead letters", "Webhook {name} 已无死信";
    hook_recovered = "the before-send hook is responding again", "发送前的钩子已恢复响应";
    datasource_recovered = "your backend is responding to member queries again", "后端已恢复提供成员数据";
    plugin_recovered(name) = "plugin {name} has recovered", "插件 {name} 已恢复正常";
    node_recovered(node) = "node {node} is back", "节点 {node} 已恢复";
    replica_complete(node) = "the replica on node {node} is complete", "节点 {node} 上的副本已完整";
    node_accepts_clients(node) = "clients can use node {node} again", "客户端可再次使用节点 {node}";
    node_unblocked(node) = "node {node} is no longer blocked", "节点 {node} 的工作不再受阻";
    node_fast_again(node) = "node {node} is no longer slow", "节点 {node} 的速度已恢复";
    split_ended = "no other cluster answers any more", "已不再发现其他集群";
    no_more_events_lost = "no further webhook events were lost", "未再丢失 Webhook 事件";
    storage_recovered = "messages are being stored again", "消息可再次存储";
    disk_space_recovered = "the disk has enough free space again", "磁盘空间已恢复";
    backup_renewed = "a new backup was created", "已有新的备份";
    supervisor_recovered = "the supervisor is responding again", "supervisor 已恢复响应";
    config_accepted = "the configuration file is valid again", "配置文件已被接受";
    settings_applied = "all changed settings are applied", "已更改的设置均已生效";
    token_auth_enabled = "logins now require a token", "登录需要令牌";
}

impl Lang {
    /// Describes the state after a problem has ended. `local_node`: the node that sends the message.
    pub(super) fn resolved_text(self, problem: &Problem, local_node: u16) -> String {
        let node = if problem.node == 0 { local_node } else { problem.node };
        let text = match ProblemKey::parse(&problem.key) {
            Some(ProblemKey::Process(name)) => self.process_recovered(name),
            Some(ProblemKey::WebhookLag(name)) => self.webhook_caught_up(name),
            Some(ProblemKey::DeadLetters(name)) => self.dead_letters_cleared(name),
            Some(ProblemKey::Plugin(name)) => self.plugin_recovered(name),
            Some(ProblemKey::NodeUnreachable) => return self.node_recovered(node),
            Some(ProblemKey::LostEntries) => return self.replica_complete(node),
            Some(ProblemKey::NoClients) => return self.node_accepts_clients(node),
            Some(ProblemKey::NodeBlocked) => return self.node_unblocked(node),
            Some(ProblemKey::NodeSlow) => return self.node_fast_again(node),
            Some(ProblemKey::NoQuorum | ProblemKey::ShardsStopped) => self.storage_recovered().to_owned(),
            Some(ProblemKey::ClusterSplit) => self.split_ended().to_owned(),
            Some(ProblemKey::EventsLost) => self.no_more_events_lost().to_owned(),
            Some(ProblemKey::Hook) => self.hook_recovered().to_owned(),
            Some(ProblemKey::Datasource) => self.datasource_recovered().to_owned(),
            Some(ProblemKey::Disk) => self.disk_space_recovered().to_owned(),
            Some(ProblemKey::Backup) => self.backup_renewed().to_owned(),
            Some(ProblemKey::Supervisor) => self.supervisor_recovered().to_owned(),
            Some(ProblemKey::ConfigRefused) => self.config_accepted().to_owned(),
            Some(ProblemKey::PendingSettings) => self.settings_applied().to_owned(),
            Some(ProblemKey::TokenAuthDisabled) => self.token_auth_enabled().to_owned(),
            // A key of another release, or one without alerts.
            None | Some(ProblemKey::PendingRestart) => return problem.title.clone(),
        };
        if node == local_node { text } else { self.node_problem(node, text) }
    }
}
