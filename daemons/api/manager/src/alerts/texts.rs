//! Texts of alerts: titles and other fixed phrases, and a "solved" text for each kind of problem.

use super::found::Problem;
use crate::pages::lang::{Lang, texts};

texts! {
    alert_title(node, what) = "WuKongIM node {node}: {what}", "WuKongIM 节点 {node}：{what}";
    alert_and_more(what, count) = "{what}, and {count} more", "{what}，另有 {count} 项";
    alert_solved(what) = "Solved: {what}", "已解决：{what}";
    alert_lasted(what, time) = "{what}, {time}", "{what}，持续 {time}";
    alert_since(time) = "Since {time} UTC.", "始于 {time} UTC。";
    alert_from_to(from, to) = "From {from} to {to} UTC.", "{from} 至 {to} UTC。";
    alert_more(count) = "And {count} more.", "另有 {count} 项。";
    alert_test = "this is a test", "这是一条测试消息";
    alert_test_text(time) = "Somebody sent this test message at {time} UTC. Nothing is wrong.", "有人在 {time} UTC 测试消息能否送达，一切正常。";
    works_again(name) = "{name} works again", "{name} 已恢复正常";
    webhook_takes_again(name) = "webhook {name} is up to date", "Webhook {name} 已无积压";
    dead_letters_are_gone(name) = "webhook {name} has no dead letters", "Webhook {name} 已无死信";
    hook_answers = "your hook before sending answers again", "发送前的钩子已恢复响应";
    datasource_answers = "your backend answers queries about members again", "后端已恢复提供成员数据";
    plugin_works_again(name) = "plugin {name} works again", "插件 {name} 已恢复正常";
    node_is_back(node) = "node {node} is back", "节点 {node} 已恢复";
    copy_is_whole(node) = "the copy on node {node} is whole", "节点 {node} 上的副本已完整";
    node_has_clients(node) = "clients can use node {node} again", "客户端可再次使用节点 {node}";
    node_goes_on(node) = "nothing keeps node {node} from its work", "节点 {node} 的工作不再受阻";
    stores_again = "messages are stored again", "消息可再次存储";
    disk_has_room = "the disk has room again", "磁盘空间已恢复";
    backup_is_new = "there is a new backup", "已有新的备份";
    supervisor_answers = "the supervisor answers again", "supervisor 已恢复响应";
    config_is_taken = "the configuration file is accepted", "配置文件已被接受";
    settings_hold = "all changed settings are in force", "已更改的设置均已生效";
    logins_need_tokens = "logins need a token", "登录需要令牌";
}

impl Lang {
    /// Describes the state after a problem has ended. `us`: the node that sends the message.
    pub(super) fn solved(self, found: &Problem, us: u16) -> String {
        let node = if found.node == 0 { us } else { found.node };
        let (what, name) = found.key.rsplit_once(' ').unwrap_or((&found.key, ""));
        let said = match what {
            "process" => self.works_again(name),
            "webhook" => self.webhook_takes_again(name),
            "dead letters" => self.dead_letters_are_gone(name),
            "plugin" => self.plugin_works_again(name),
            "node" => return self.node_is_back(node),
            "copy" => return self.copy_is_whole(node),
            "clients" => return self.node_has_clients(node),
            "waits" => return self.node_goes_on(node),
            "majority" => self.stores_again().to_owned(),
            "hook" => self.hook_answers().to_owned(),
            "datasource" => self.datasource_answers().to_owned(),
            "disk" => self.disk_has_room().to_owned(),
            "backup" => self.backup_is_new().to_owned(),
            "supervisor" => self.supervisor_answers().to_owned(),
            "configuration" => self.config_is_taken().to_owned(),
            "settings" => self.settings_hold().to_owned(),
            "logins" => self.logins_need_tokens().to_owned(),
            // A key of another release.
            _ => return found.title.clone(),
        };
        if node == us { said } else { self.node_has_trouble(node, said) }
    }
}
