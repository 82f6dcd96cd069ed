//! Texts of the overview.

use crate::lang::texts;

texts! {
    all_healthy(count) = "All clients are served: all {count} processes are ready",
        "客户端不受影响：全部 {count} 个进程已就绪";
    all_healthy_cluster(count) = "All clients are served by {count} nodes", "客户端不受影响：{count} 个节点正常服务";
    restarted_impact_unknown(count) =
        "There were {count} restarts in the last hour. The impact on clients is unknown, because another node was \
         serving.",
        "过去一小时重启 {count} 次。当时由其他节点服务，是否影响客户端未知。";
    figures_of_all_nodes(node) =
        "The figures cover all nodes, and the time to SENDACK is that of the slowest one. Node {node} has a bar for \
         each process, and every other node has one bar.",
        "数据涵盖所有节点，SENDACK 耗时取最慢的节点。节点 {node} 的每个进程各占一行，其他节点各占一行。";
    data_on_all_nodes = "Data on all nodes", "所有节点的数据";
    free_on_fullest_disk(free) = "{free} free on the fullest disk", "最满的磁盘剩余 {free}";
    never_restarted = "No restarts in the last hour.", "过去一小时没有重启。";
    restarted_once(name) = "{name} was restarted in the last hour, and no client was disconnected.",
        "{name} 在过去一小时重启过，没有客户端断开连接。";
    restarted_often(count) = "There were {count} restarts in the last hour, and no client was disconnected.",
        "过去一小时重启 {count} 次，没有客户端断开连接。";
    running_again = "Everything is running again", "全部进程已恢复运行";
    clients_dropped(count) =
        "This node closed {count} connections in the last hour. The clients reconnect automatically.",
        "过去一小时本节点断开了 {count} 个连接，客户端会自动重连。";
    impact_pending(name) = "{name} has just restarted: measuring the impact on clients …",
        "{name} 刚刚恢复：正在统计对客户端的影响……";
    sends_timed_out(count) = "{count} messages timed out in the last hour. Their senders were told to retry.",
        "过去一小时有 {count} 条消息未及时得到应答，已提示发送者重发。";
    node_is_starting = "The node is starting", "节点正在启动";
    node_is_stopping = "The node is stopping", "节点正在停止";
    starting_text = "Clients are accepted as soon as all processes are ready.", "全部进程就绪后即可接入客户端。";
    stopping_text = "Accepted work is finished first. Clients reconnect when the node is back.",
        "先完成已接收的工作。节点恢复后客户端会重新连接。";
    no_clients_yet = "The node is ready. No client has connected yet.",
        "节点已就绪。还没有客户端连接，暂无可看的内容。";
    no_clients_yet_text = "Begin with these steps:", "从这里开始：";

    issues_heading = "Needs attention", "需要处理";

    the_last_hour = "The last hour", "过去一小时";
    the_last_6_hours = "The last 6 hours", "过去 6 小时";
    the_last_week = "The last 7 days", "过去 7 天";
    time_span = "Time span", "时间范围";
    chart_legend = "A gap in a bar is a restart, and red is an outage. The line above shows what clients noticed.",
        "横条中的缺口是一次重启，红色表示故障，上方的线显示客户端是否受影响。";
    clients_connected = "Clients connected", "已连接客户端";
    dropped_by_server(count) = "{count} dropped by the server", "由服务端断开 {count}";
    dropped_pending = "counting dropped connections …", "正在统计断开数……";
    sends_per_second = "Sends/s", "发送/秒";
    crash_loop_tag = "crash loop", "循环";
    node_lost_tag = "lost", "下线";
    more_processes(count) = "{count} more", "另有 {count} 个";
    clients_chart(count) = "{count} clients connected now; their number over time, above the uptime of each process",
        "当前 {count} 个客户端在线；其数量随时间的变化，以及每个进程的运行情况";

    time_to_sendack = "Time to SENDACK, p99", "SENDACK 耗时 p99";
    median_time(time) = "median {time}", "半数不超过 {time}";
    deliveries_per_second = "Deliveries/s", "投递/秒";
    one_device_per_message = "1 device per message", "每条消息 1 台设备";
    devices_per_message(count) = "{count} devices per message", "每条消息 {count} 台设备";
    total_memory = "Memory of all processes", "所有进程内存";
    total_cpu = "CPU of all processes", "所有进程 CPU";
    cpu_scale = "100 % is one core", "100 % 为一个核心";
    refused_messages = "Refused messages", "被拒绝的消息";
    refused_caption(count) = "in this period; timeouts: {count}", "此时段合计；超时 {count} 条";
    chart_start(time) = "{time} ago", "{time}前";
    chart_end = "now", "现在";
    disk = "On disk", "磁盘占用";
    free_space(free) = "{free} free", "剩余 {free}";
    free_and_used(free, percent, size) = "{free} free, {percent} % of {size} used",
        "剩余 {free}，{size} 已用 {percent} %";
    free_and_full_in(free, time) = "{free}; full in {time} at this rate", "{free}；按此速度 {time}后写满";
    label_with_node(name, node) = "{name}, node {node}", "{name}（节点 {node}）";
    node_load = "Load", "负载";

    recent_events = "Recent events", "发生了什么";
    no_recent_events = "No crashes, and no commands from operators.", "一切如常。";
    lost_lease(node, cause, count) = "Node {node} lost its lease: {cause} ({count} in total)",
        "节点 {node} 的租约失效：{cause}（累计 {count} 次）";
    by_actor(name) = "by {name}", "操作者 {name}";
    back_after(cause, time) = "{cause} and was ready again after {time}", "{cause}，{time}后恢复就绪";
    not_back_yet(cause) = "{cause} and is not back yet", "{cause}，尚未恢复";

    step_demo = "Try the demo", "先看效果";
    step_demo_text = "Two people chat in one window, on this server.", "两个人在同一窗口里通过本服务器聊天。";
    open_the_demo = "Open the chat demo", "打开聊天演示";
    step_token = "Give a user a token", "给用户一个令牌";
    step_connect = "Connect an app", "连接应用";
}
