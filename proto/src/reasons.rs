//! The codes of [`Reason`]s, each with a constructor and its texts.
//!
//! Codes are stored, and are read by other releases. A text may be reworded, but other values need a new code.

use crate::Reason;

/// Declares the codes. One in `texts` has an English and a Chinese text. One in `translations` belongs to a type that
/// writes its own English text, which is the first argument of the constructor.
macro_rules! codes {
    (
        texts { $($name:ident($($arg:ident),*) = $en:literal, $zh:literal;)+ }
        translations { $($other:ident($($other_arg:ident),*) = $other_zh:literal;)+ }
    ) => {
        $(pub fn $name($($arg: impl Into<Reason>),*) -> Reason {
            $(let $arg: Reason = $arg.into();)*
            Reason { code: stringify!($name).into(), text: format!($en), values: vec![$($arg),*] }
        })+

        $(pub fn $other(english: impl ToString, $($other_arg: impl Into<Reason>),*) -> Reason {
            Reason { code: stringify!($other).into(), text: english.to_string(), values: vec![$($other_arg.into()),*] }
        })+

        /// Returns the Chinese text. Parts without a known code stay in English.
        pub fn in_chinese(reason: &Reason) -> String {
            let values: Vec<String> = reason.values.iter().map(in_chinese).collect();
            match (reason.code.as_str(), values.as_slice()) {
                $((stringify!($name), [$($arg),*]) => format!($zh),)+
                $((stringify!($other), [$($other_arg),*]) => format!($other_zh),)+
                _ => reason.text.clone(),
            }
        }
    };
}

/// Code of [`connect_failed`].
pub const CONNECT_FAILED: &str = "connect_failed";
/// Code of [`cpu_shortage`].
pub const CPU_SHORTAGE: &str = "cpu_shortage";
/// Code of [`damaged`].
pub const DAMAGED: &str = "damaged";
/// Code of [`delivery_backlog`].
pub const DELIVERY_BACKLOG: &str = "delivery_backlog";
/// Code of [`disk_full_until`].
pub const DISK_FULL: &str = "disk_full_until";
/// Code of [`login_wave`].
pub const LOGIN_WAVE: &str = "login_wave";
/// Code of [`messages_lost`].
pub const MESSAGES_LOST: &str = "messages_lost";
/// Code of [`overloaded`].
pub const OVERLOADED: &str = "overloaded";
/// Code of [`replacement_done`].
pub const REPLACEMENT_DONE: &str = "replacement_done";
/// Code of [`replacement_running`].
pub const REPLACEMENT_RUNNING: &str = "replacement_running";

codes! {
    texts {
        // Connectors.
        both(first, second) = "{first}; {second}", "{first}；{second}";
        with_detail(subject, detail) = "{subject}: {detail}", "{subject}：{detail}";

        // How a process has ended.
        exit_code(code) = "exit {code}", "退出码 {code}";
        exit_usage() = "exit 64 (usage)", "退出码 64（参数错误）";
        exit_temporary() = "exit 75 (temporary failure)", "退出码 75（暂时失败）";
        exit_denied() = "exit 77 (permission denied)", "退出码 77（权限不足）";
        exit_bad_config() = "exit 78 (configuration refused)", "退出码 78（配置被拒绝）";
        exit_superseded() = "restarts, because its node has lost its lease or has a new role",
            "所在节点的租约已失效或角色已改变，正在重启";
        exit_daemonised() = "exit 0, and left a process behind: must run in the foreground",
            "退出码 0，但留下了后台进程：必须在前台运行";
        exit_unknown() = "gone, exit status unknown", "已消失，退出状态未知";
        exit_after_signal(exit, signal) = "{exit} after {signal}", "{exit}（此前收到{signal}）";
        signal(signal) = "signal {signal}", "信号 {signal}";
        signal_sent(signal, sender) = "signal {signal} sent by {sender}", "信号 {signal}，发送者：{sender}";
        foreign_kill() = "signal 9 (KILL, not from the supervisor, perhaps out of memory)", "信号 9（KILL，来自外部，可能内存不足）";
        foreign_term() = "signal 15 (TERM, not from the supervisor)", "信号 15（TERM，来自外部）";
        core_dumped(signal) = "{signal}, core dumped", "{signal}，已生成 core 文件";
        out_of_memory() = "killed by the kernel: out of memory", "因内存不足被内核终止";
        start_timeout() = "not ready before the start timeout", "未在启动时限内就绪";
        unready_too_long() = "reported for too long that it cannot take work (unreadyRestart)",
            "长时间表示无法工作 (unreadyRestart)";
        hang(detail) = "hang: {detail}", "无响应：{detail}";
        wrong_identity(detail) = "health socket answered by another process: {detail}",
            "健康检查由其他进程应答：{detail}";
        ended_by(cause, exit) = "{cause}, ended by {exit}", "{cause}，结束方式：{exit}";

        // Why a daemon runs its previous program.
        fallback(version, cause) = "runs its previous program ({version}), because {cause}",
            "正在运行之前的程序（{version}），原因：{cause}";
        fallback_failed_roll(cause) = "the installed one failed a roll: {cause}", "已安装的程序在滚动升级中失败：{cause}";
        fallback_other_failed(name) = "{name} failed in the same roll", "{name} 在同一次滚动升级中失败";
        fallback_never_ready(count, cause) = "the installed one ended {count} times before it was ready: {cause}",
            "已安装的程序在就绪前退出了 {count} 次：{cause}";
        fallback_crashed(count, cause) = "the installed one crashed {count} times: {cause}",
            "已安装的程序崩溃了 {count} 次：{cause}";
        fallback_given_up(cause) = "the installed one has failed for good: {cause}", "已安装的程序无法运行：{cause}";

        // Why a pool scales itself.
        autoscale_grows(percent) = "the pool was {percent} % busy", "进程池繁忙度为 {percent} %";
        autoscale_shrinks(minutes) = "the load has been low for {minutes} minutes", "负载已持续 {minutes} 分钟处于低位";

        // Why a process is not ready.
        next_try(cause, seconds) = "{cause}; next try in {seconds} s", "{cause}；{seconds} 秒后重试";
        crash_loop(cause) = "{cause}; crash loop", "{cause}；反复崩溃";
        not_restarted(cause) = "{cause}; not restarted, `wkctl start` tries again",
            "{cause}；不再自动重启，可用 `wkctl start` 重试";
        stopped() = "stopped", "已停止";
        stopped_after(exit) = "stopped, last {exit}", "已停止，上次{exit}";
        checks_missed(count, max) = "{count} of {max} liveness checks missed", "存活检查未响应 {count} / {max} 次";
        dependency_not_ready() = "dependency not ready", "依赖的进程未就绪";
        cannot_take_work() = "says it cannot take work", "表示无法工作";
        no_health_answer() = "no health answer yet", "尚无健康检查响应";
        waits_for_turn() = "waits for its turn", "等待启动";
        waits_for(names) = "waits for {names}", "等待 {names}";
        waits_for_many(names, more) = "waits for {names} and {more} more", "等待 {names} 以及另外 {more} 个进程";
        dependency_failed(name, cause) = "{name} failed: {cause}", "{name} 已失败：{cause}";
        overloaded(count) = "overloaded: {count} messages were refused; reduce the load, or add processors",
            "过载：已拒绝 {count} 条消息；请降低负载或增加处理器";
        overloaded_by(count, limit) = "overloaded: {count} messages were refused; {limit}",
            "过载：已拒绝 {count} 条消息；{limit}";
        limit_pool(pool, workers) = "{pool} is the limit: add a worker with `wkctl scale {pool}={workers}`",
            "瓶颈是 {pool}：请用 `wkctl scale {pool}={workers}` 增加工作进程";
        limit_growing_pool(pool, max) = "{pool} is the limit: it grows by itself, up to {max} workers",
            "瓶颈是 {pool}：它会自动扩容，最多 {max} 个工作进程";
        limit_range(pool, key) = "{pool} is the limit, and at its maximum: raise {key}, and run `wkctl reload`",
            "瓶颈是 {pool}，且已达到配置的上限：请提高 {key}，并运行 `wkctl reload`";
        limit_overridden_pool(pool) =
            "{pool} is the limit, and has an override: `wkctl scale {pool}=auto` lets it grow",
            "瓶颈是 {pool}，且其数量已被命令固定：`wkctl scale {pool}=auto` 可恢复自动扩容";
        limit_largest_pool(pool) = "{pool} is the limit, and cannot have more workers: add a node",
            "瓶颈是 {pool}，且其工作进程数已达上限：请增加节点";
        limit_machine(pool) =
            "the machine is the limit: {pool} is saturated, and another worker would lack CPU or memory",
            "瓶颈是机器：{pool} 已满载，且没有足够的 CPU 或内存可供新的工作进程使用";
        limit_hot_channel(pool) =
            "one channel or user is the limit: it saturates one worker of {pool}, so more workers do not help",
            "瓶颈是单个频道或用户：它使 {pool} 的一个工作进程满载，增加工作进程无济于事";
        limit_disk() = "the disk is the limit, so more workers do not help", "瓶颈是磁盘，增加工作进程无济于事";
        login_wave(count) = "a wave of logins: {count} clients wait for their turn",
            "大量客户端同时登录：{count} 个客户端正在排队";
        delivery_backlog(seconds, channel) =
            "messages have waited {seconds} s for delivery, the oldest in channel {channel}; send less to large \
             groups, or check the load of push workers and gateways",
            "消息已等待投递 {seconds} 秒，最早的在频道 {channel}；请减少发往大群的消息，或检查 push worker 和 gateway 的负载";
        channels_closed(channels) =
            "an import has left channels closed for writing: {channels}. `wkctl import --stop` opens them",
            "导入后仍有频道禁止写入：{channels}。`wkctl import --stop` 可恢复写入";
        and_others(names) = "{names} and others", "{names} 等";

        // Why webhooks are behind.
        lag_concurrency(count, ms) =
            "All {count} allowed requests are in flight, and the backend takes {ms} ms for each. Raise the endpoint's \
             `concurrency`, set its `batch`, or respond sooner.",
            "允许的 {count} 个并发请求已用完，后端处理每个请求需要 {ms} 毫秒。请提高该端点的 `concurrency`、启用 `batch`，或更快地响应。";
        lag_order(ms) =
            "Events wait for earlier ones to keep their order, and the backend takes {ms} ms for each request. Respond \
             sooner, or take more events in a request (`batch`, webhook.msgNotifyEventCountPerPush).",
            "事件为保持顺序而等待之前的事件，后端处理每个请求需要 {ms} 毫秒。请更快地响应，或在一个请求中接收更多事件\
             （`batch`、webhook.msgNotifyEventCountPerPush）。";
        lag_storage() =
            "The events wait for reads from this server's storage, not for the backend. Check the disks, the network \
             and the load of the nodes.",
            "事件在等待读取本服务器的存储，而不是在等待后端。请检查磁盘、网络和节点的负载。";

        // Results of commands, and of other entries in the audit log.
        no_key_differs() = "no key differs", "配置没有变化";
        one_key_applied() = "1 key applies at once", "1 项配置已生效";
        keys_applied(count) = "{count} keys apply at once", "{count} 项配置已生效";
        pending_restart(daemons) = "pending restart: {daemons}", "等待重启：{daemons}";
        pending_supervisor(keys) = "with the next start of the supervisor: {keys}",
            "supervisor 下次启动后生效：{keys}";
        certificate_reloaded() = "the certificate is read again", "已重新读取证书";
        config_refused(error) = "configuration refused, the old one stays in use: {error}",
            "新配置被拒绝，继续使用原配置：{error}";
        no_answer_from(names) = "no answer from {names}", "{names} 没有响应";
        cancelled_unstarted() = "it had not begun", "尚未开始";
        cancelled_failed() = "it had failed already", "此前已失败";
        cancelled_keeping() = "the processes that were started keep running", "已启动的进程继续运行";
        cancelled_rolling_back() = "the processes that it started are stopped again", "已启动的进程会再次停止";
        cancelled_after_step() = "the current step is finished, the rest is left as it is",
            "已开始的部分会完成，其余保持不变";
        role_required(call, required, role, hint) = "{call} needs the role {required}, this peer has {role}: {hint}",
            "{call} 需要角色 {required}，调用者只有 {role}：{hint}";
        denied_to_manager(call) = "{call} is not for the pages of the manager: use wkctl",
            "{call} 不能在管理页面中执行：请使用 wkctl";
        denied_to_daemons(call) =
            "{call} is not for processes that the node has started: use wkctl in a shell of your own",
            "{call} 不能由节点启动的进程执行：请在自己的终端中使用 wkctl";
        only_workers_killable() = "the web pages may kill only workers", "页面只能终止 worker 进程";
        too_many_commands() = "too many commands are waiting", "等待中的命令过多";
        sign_in_refused() = "refused", "已拒绝";
        sign_ins_refused(more) = "refused; the log has {more} more", "已拒绝；日志中还有 {more} 条";
        erased(messages, lists, devices, conversations) =
            "messages: {messages}, lists: {lists}, devices: {devices}, conversations: {conversations}",
            "消息：{messages}，名单：{lists}，设备：{devices}，会话：{conversations}";
        dead_letters_removed(count) = "{count} dead letters", "{count} 条死信";
        events_skipped(count) = "{count} passed over", "已跳过 {count} 条";
        caller_disconnected() = "no answer: the connection had ended", "没有应答：连接已断开";

        // Problems of a node. Most continue a sentence that begins with the node.
        unreachable() = "is unreachable", "无法连接";
        unreachable_because(cause) = "is unreachable: it {cause}", "无法连接：{cause}";
        connect_failed(address, error) = "is unreachable at {address}: {error}", "无法连接 {address}：{error}";
        connect_timeout() = "no answer within 3 s: check the address and firewalls",
            "3 秒内没有应答：请检查地址和防火墙";
        connect_too_slow(seconds, limit_ms) =
            "a round trip takes {seconds} s, and the limit is {limit_ms} ms: check the network",
            "往返时延为 {seconds} 秒，上限为 {limit_ms} 毫秒：请检查网络";
        connect_refused() =
            "nothing listens there: start the node, with cluster.token or cluster.initNodes, which open its port",
            "该端口没有程序监听：请启动节点，并设置 cluster.token 或 cluster.initNodes 以开放端口";
        connect_no_route() = "there is no route to it: check the address and firewalls", "网络不可达：请检查地址和防火墙";
        cannot_reach(node, error) = "cannot reach node {node}: {error}", "无法连接节点 {node}：{error}";
        inbound_tunnel_failed(node, error) = "gets no new connections from node {node}: {error}",
            "无法接受来自节点 {node} 的新连接：{error}";
        outbound_tunnel_failed(node, error) = "cannot open new connections to node {node}: {error}",
            "无法与节点 {node} 建立新连接：{error}";
        tunnel_refused() = "they are refused: check the firewalls", "连接被拒绝：请检查防火墙";
        link_failed(sender, receiver) = "{sender} gets no answer from {receiver}: read the logs of both nodes",
            "{sender} 收不到 {receiver} 的应答：请查看两个节点的日志";
        marked_down() = "is marked as down until all other nodes reach it",
            "已被标记为下线，直到其他所有节点都能与其通信";
        marked_down_for_cpu() = "is marked as down until it has enough CPU, and all other nodes reach it",
            "已被标记为下线，直到其 CPU 充足且其他所有节点都能与其通信";
        marked_down_for_slowness(cause) =
            "is marked as down, because it {cause}. It returns after a delay of 10 s to 30 min, or when it is restarted",
            "已被标记为下线，原因：{cause}。将在 10 秒至 30 分钟后恢复，重启后则立即恢复";
        cause_faulty_link() = "has a broken or slow network to other nodes", "与其他节点之间的网络中断或过慢";
        cause_unresponsive() = "kept the processes of other nodes waiting", "使其他节点的进程长时间等待";
        cause_stalled() = "kept the other nodes waiting for commits or responses", "使其他节点长时间等待提交或应答";
        cause_map_not_applied() = "kept a move of shards waiting", "使分片迁移长时间等待";
        cause_moves_cancelled() = "could not hand over its shards", "无法移交其分片";
        cause_no_workers() = "has a pool without a ready worker", "有一个 worker 池未就绪";
        cause_cannot_store() = "cannot store", "无法写入数据";
        cause_slow_disk() = "has a much slower disk than the others", "磁盘明显慢于其他节点";
        cause_wrong_clock() = "has a wrong clock", "时钟不准确";
        no_clients(sender) = "takes no clients, because node {sender} does not deliver to them",
            "不接受客户端，因为节点 {sender} 无法向其投递消息";
        this_node(problem) = "this node {problem}", "本节点{problem}";
        reports(problem) = "reports that {problem}", "{problem}";
        emptied(node) =
            "came back with an empty data folder, and was refused: run `wkctl nodes remove {node}`, and set its \
             cluster.nodeId to auto or to a new id",
            "重新加入时数据目录为空，已被拒绝：请运行 `wkctl nodes remove {node}`，\
             并将其 cluster.nodeId 设为 auto 或新的编号";
        clock_skew() = "its clock differs from that of this node: set both by NTP", "节点间的时钟不一致：请使用 NTP 校准";
        slow_round_trip(ms, node, limit_ms) =
            "needs {ms} ms for a round trip to node {node}, and the limit is {limit_ms} ms: check the network",
            "到节点 {node} 的往返时延为 {ms} 毫秒，上限为 {limit_ms} 毫秒：请检查网络";
        link_backlog(node) = "has a backlog of messages for node {node}: check the network, and the load of that node",
            "发往节点 {node} 的消息积压：请检查网络和该节点的负载";
        slow_disk(seconds) = "needs {seconds} s for each write to its disk: check the disk, and what else uses it",
            "每次写入磁盘需要 {seconds} 秒：请检查磁盘，以及是否有其他程序占用";
        cpu_shortage(seconds) =
            "is short of CPU, with delays of {seconds} s: check its CPU limit, and the load of its machine",
            "CPU 不足，任务延迟 {seconds} 秒：请检查 CPU 限额和机器负载";
        lease_node_down() = "the node was marked as down or removed", "该节点被标记为下线或被移除";
        lease_no_majority() = "the node reached no majority", "该节点无法连接多数节点";
        lease_no_serving_node() = "no serving node was confirmed", "无法确认服务节点";
        lease_renewed_late() = "its cluster daemon did not renew it in time", "其 cluster 进程未能及时续约";
        lease_lost_once(ago, cause) = "lost its lease {ago} ago, which disconnected its clients: {cause}",
            "租约于 {ago}前失效，客户端因此断开：{cause}";
        lease_lost_often(count, ago, cause) =
            "lost its lease {count} times, which disconnected its clients. The last time was {ago} ago: {cause}",
            "租约已失效 {count} 次，客户端因此断开。最近一次在 {ago}前：{cause}";
        replacement_off() = "keeps its replicas until you remove it. Set cluster.replaceAfter above 0 to have them replaced",
            "副本会保留到该节点被移除为止。将 cluster.replaceAfter 设为大于 0 可自动替换";
        replacement_pending(seconds) = "keeps its replicas until it has been down for {seconds} s",
            "副本会保留到该节点下线满 {seconds} 秒为止";
        replacement_lacks_node() =
            "has replicas that no other node can take: add a node in its zone, or free disk space",
            "部分副本没有其他节点可以接收：请在其可用区添加节点，或释放磁盘空间";
        replacement_lacks_quorum() = "has replicas that cannot move, because their shards have no majority",
            "部分副本无法迁移，因为其分片没有多数节点";
        replacement_running() = "is being replaced: other nodes are getting its replicas", "副本正在其他节点上重建";
        replacement_done() = "has no replicas left. Remove it if it will not return",
            "副本已全部迁出。若该节点不再恢复，请将其移除";
        foreign_address(node) = "tells clients the address of node {node}: set its own in `external`",
            "向客户端提供了节点 {node} 的地址：请在 `external` 中设置它自己的地址";
        duplicate_node(used, refused) =
            "runs on two machines: the one at {used} is used, and the one at {refused} is refused. Stop the one \
             that is the clone",
            "同时在两台机器上运行：正在使用 {used}，已拒绝 {refused}。请停止克隆的那一台";
        foreign_cluster(addresses) =
            "finds another cluster at {addresses}, whose clients get other messages. Keep one cluster: stop the nodes \
             of the other, move their data folders away, and start them again. If both are wanted, correct \
             cluster.initNodes and cluster.seed",
            "在 {addresses} 发现了另一个集群，两边的客户端收到的消息不同。请只保留一个集群：停止另一个集群的节点，\
             移走其数据目录后重新启动。如果两个集群都需要，请更正 cluster.initNodes 和 cluster.seed";
        process_fell_back(name) = "{name} runs its previous program", "{name} 正在运行之前的程序";
        process_crashing(name) = "{name} keeps crashing", "{name} 反复崩溃";
        process_failed(name) = "{name} does not run", "{name} 未运行";
        process_stuck(name) = "{name} does not end, and cannot be replaced", "{name} 无法结束，也无法替换";
        process_stopped(name) = "{name} was stopped", "{name} 已被停止";

        // What to do while no node may fail.
        stop_no_node(remedy) = "Stop no node yet: {remedy}.", "暂勿停止任何节点：{remedy}。";
        remedy_add_node() = "a failover needs three nodes", "故障转移需要三个节点，请添加节点";
        remedy_wait_for_moves() = "wait until the replicas and votes have moved", "请等待副本和投票权迁移完成";
        remedy_wait_for_shards() = "wait until all shards store messages again", "请等待所有分片恢复存储";

        // Events of a cluster.
        events_single_node() = "This node is alone, so there are no cluster events", "单节点没有集群事件";
        events_need_upgrade() = "Cluster events are recorded after `wkctl nodes upgrade`",
            "运行 `wkctl nodes upgrade` 后才会记录集群事件";
        event_history_started(nodes) = "The history begins. Nodes: {nodes}", "开始记录事件。节点：{nodes}";
        event_node_joined(node) = "Node {node} has joined", "节点 {node} 已加入";
        event_node_removed(node) = "Node {node} was removed", "节点 {node} 已被移除";
        event_node_drained(node) = "Node {node} is being drained", "开始排空节点 {node}";
        event_node_resumed(node) = "Node {node} was resumed", "节点 {node} 可以重新分配工作";
        event_node_lost(node) = "Node {node} was lost", "节点 {node} 已下线";
        event_node_lost_because(node, cause) = "Node {node} was lost: it {cause}", "节点 {node} 已下线：{cause}";
        event_shards_moved_because(moves, node, cause) = "{moves}, because node {node} {cause}",
            "{moves}，原因：节点 {node} {cause}";
        event_node_returned(node) = "Node {node} is back", "节点 {node} 已恢复";
        event_node_problem(node, problem) = "Node {node}: {problem}", "节点 {node}：{problem}";
        event_process_recovered(node) = "The processes of node {node} work again", "节点 {node} 的进程已恢复";
        event_disk_recovered(node) = "Node {node} can store data again", "节点 {node} 已恢复存储";
        event_repair_needed(node, cause) = "Node {node} needs a repair: {cause}", "节点 {node} 需要修复：{cause}";
        event_database_damaged() = "a database is damaged", "数据库已损坏";
        event_repair_finished(node) = "Node {node} is repaired: its replicas are intact again",
            "节点 {node} 已修复，副本完好";
        event_quorum_lost(node, cause) = "Node {node} has no quorum: {cause}", "节点 {node} 无法连接多数节点：{cause}";
        event_quorum_restored() = "The cluster has a quorum again", "多数节点已恢复";
        event_shards_stopped(count, total, cause) = "No messages are stored in {count} of {total} shards: {cause}",
            "{total} 个分片中有 {count} 个无法存储消息：{cause}";
        event_shards_recovered() = "All shards store messages again", "所有分片已恢复存储";
        event_replicas_moved() = "All replicas are on their planned nodes", "副本迁移已完成";
        event_failover(from, to) = "Failover: the serving role has moved from node {from} to node {to}",
            "服务节点已从 {from} 切换到 {to}";
        event_voters_changed(nodes) = "The voting nodes have changed to {nodes}", "投票节点变更为 {nodes}";

        // Storage.
        messages_lost(time) =
            "messages were lost: at {time} this node still had some that the others had lost with their disks",
            "有消息丢失：{time} 时本节点仍有一些消息，而其他节点已随磁盘丢失了它们";
        entries_lost(groups) =
            "has lost a part of its stored entries in {groups} groups, as with an older disk: it fetches them \
             again, and does not count as a replica until then",
            "在 {groups} 个组中丢失了部分日志（例如使用了旧磁盘）：正在重新获取，此前不计为副本";
        disk_hangs(dir, seconds) =
            "the disk of {dir} has not finished a write for {seconds} s: look for its errors with `dmesg`, and \
             replace it",
            "{dir} 所在磁盘已有 {seconds} 秒未完成写入：请用 `dmesg` 查看错误并更换磁盘";
        disk_too_slow(dir, seconds) =
            "the disk of {dir} needs {seconds} s for each write: look for its errors with `dmesg`, and replace it",
            "{dir} 所在磁盘每次写入需要 {seconds} 秒：请用 `dmesg` 查看错误并更换磁盘";
        compaction_behind() = "the state database is behind with the compaction of its files",
            "状态数据库的文件压缩落后";
        has_damaged_file() = "has a damaged file", "有损坏的文件";
        damaged(files, remedy) = "{files}. {remedy}", "{files}。{remedy}";
        one_file_damaged(file) = "{file} is damaged", "{file} 已损坏";
        files_damaged(file, more) = "{file} is damaged, like {more} more that `wkctl verify` lists",
            "{file} 已损坏，另有 {more} 个损坏的文件，见 `wkctl verify`";
        repair_by_hand() =
            "Stop the node, and put the file back from a copy, or restore a backup, or save everything readable \
             with `wkctl salvage NEW_FOLDER`",
            "请停止节点，然后从副本放回该文件，或恢复备份，或用 `wkctl salvage NEW_FOLDER` 抢救所有可读的数据";
        repair_protected_file() =
            "The node repairs it if the raft log or the serving node has a good copy. Otherwise put it back from a \
             backup, or delete it, and delete its checksum `.NAME.sum` in the same folder",
            "如果 raft 日志或服务节点有完好的副本，节点会自行修复。否则请从备份恢复或删除该文件，\
             并删除同一目录中的校验和文件 `.NAME.sum`";
        files_repaired(dir, files) =
            "files in {dir} were missing or changed within the last hour, and are restored from the raft log: {files}. \
             If nobody has touched them, check the disk",
            "最近一小时内 {dir} 中有文件丢失或被更改，已从 raft 日志恢复：{files}。如果无人改动过这些文件，请检查磁盘";
        sessions_survive() =
            "the sessions and tokens of operators are still valid. To end them all, set a new jwt.secret in the \
             configuration of every node, and run `wkctl reload --apply`",
            "操作员的会话和令牌仍然有效。如需全部终止，请在每个节点的配置中设置新的 jwt.secret，并运行 `wkctl reload --apply`";
        no_space(dir) = "the disk of {dir} is full. The node continues by itself when it has free space",
            "{dir} 所在的磁盘已满。有可用空间后节点会自动恢复";
        no_quota(dir) = "the disk quota for {dir} is used up. The node continues by itself when it has free space",
            "{dir} 的磁盘配额已用完。有可用空间后节点会自动恢复";
        no_inodes(dir) =
            "the disk of {dir} has run out of inodes (`df -i`). The node continues by itself when files are deleted",
            "{dir} 所在磁盘的 inode 已用完（`df -i`）。删除文件后节点会自动恢复";
        read_only_mount(dir) =
            "the disk of {dir} is mounted read-only (`dmesg`). The node continues by itself when it is writable",
            "{dir} 所在的磁盘以只读方式挂载（`dmesg`）。恢复可写后节点会自动恢复";
        no_descriptors() =
            "too many open files: raise `ulimit -n`, filesMax or fs.file-max. The node continues by itself when it has \
             free file descriptors",
            "打开的文件过多：请提高 `ulimit -n`、filesMax 或 fs.file-max。有可用的文件描述符后节点会自动恢复";
        repairs_itself() = "The node repairs itself with the data of the other nodes",
            "节点会用其他节点的数据自行修复";
        repair_waits(repair, blocker) = "{repair}, but has to wait: {blocker}", "{repair}，但需要等待：{blocker}";
        nothing_stored(cause) = "nothing is stored: {cause}", "无法存储任何数据：{cause}";
        serving_node_says(node, problem) = "the serving node {node} reports: {problem}",
            "服务节点 {node} 报告：{problem}";
        home_says(node, problem) = "node {node}, which has shards, reports: {problem}",
            "负责分片的节点 {node} 报告：{problem}";
        shards_unchecked() = "this node has not checked the shards yet", "本节点尚未检查分片";

        // Plugins.
        plugin_crash_loop(cause, minutes) = "crash loop: {cause}; the next try comes after {minutes} minutes",
            "反复崩溃：{cause}；{minutes} 分钟后重试";
        plugin_not_executable(file) = "it is not executable: chmod +x {file}", "没有执行权限：chmod +x {file}";
        plugin_spawn_failed(error) = "it cannot be started: {error}", "无法启动：{error}";
        plugin_wrong_platform(theirs, ours) = "it was built for {theirs}, and this machine is {ours}",
            "程序为 {theirs} 编译，而本机是 {ours}";
        plugin_duplicate(program, plugin) = "{program} is already running with the same plugin id, {plugin}",
            "{program} 正在运行，且编号同为 {plugin}";
        plugin_memory(mb, max_mb) = "it used {mb} MB of memory, and plugin.memory allows {max_mb}",
            "占用了 {mb} MB 内存，plugin.memory 只允许 {max_mb}";
        plugin_exited(code) = "it ended with code {code}", "已结束，退出码 {code}";
        plugin_killed(signal) = "it was ended by signal {signal}", "被信号 {signal} 终止";
        plugin_hung() = "it did not answer any more", "不再响应";
        plugin_refuses_change(reason) = "the plugin refuses this change: {reason}", "插件拒绝此更改：{reason}";
        one_message_waits() = "1 message waits", "1 条消息等待中";
        messages_wait(count) = "{count} messages wait", "{count} 条消息等待中";
    }
    translations {
        // Why shards store nothing.
        outage_no_quorum(nodes) = "缺少节点 {nodes}，无法形成多数派";
        outage_home_down(nodes) = "节点 {nodes} 已下线，尚无其他节点接替";
        outage_home_unreachable(nodes) = "本节点无法连接节点 {nodes}";
        outage_no_connection(nodes) = "节点 {nodes} 的进程之间无法建立连接";
        outage_slow_network(nodes) = "节点 {nodes} 与其他节点之间的往返时延过长";
        outage_slow_disk(nodes) = "节点 {nodes} 的磁盘过慢";
        outage_cpu_shortage(nodes) = "节点 {nodes} 的 CPU 不足";
        outage_no_commits(nodes) = "节点 {nodes} 未当选，或无法提交日志";
        outage_no_workers(nodes) = "节点 {nodes} 的 worker 未就绪";
        outage_moving(nodes) = "从节点 {nodes} 迁出的操作未能完成";

        // What to do while no node may fail.
        remedy_start(nodes) = "请启动节点 {nodes}；若已无法恢复，请参阅 docs/operate/recovery.md 的 Lost quorum 一节";
        remedy_start_or_remove(nodes) = "请启动节点 {nodes}，或用 `wkctl nodes remove` 将其移除";
        remedy_start_or_replace(nodes) = "请启动节点 {nodes}，或用 `wkctl nodes remove` 将其移除并添加新节点";
        remedy_repair(nodes) = "请解决节点 {nodes} 的问题，或等待其恢复";
        remedy_wait_for_sync(nodes) = "请等待节点 {nodes} 的副本同步完成";

        // Disks, certificates and settings.
        disk_full_until(dir, free_mb, reserve_mb, total_mb, resume_mb) =
            "{dir} 所在磁盘即将写满：共 {total_mb} MB，剩余 {free_mb} MB，storage.diskReserve 保留 {reserve_mb} MB；\
             剩余空间达到 {resume_mb} MB 前此处不会存储消息。请删除或移走文件，或扩大磁盘";
        // COMPAT: stored events of 0.5 have this code.
        disk_full(dir, free_mb, reserve_mb, total_mb) =
            "{dir} 所在磁盘即将写满：共 {total_mb} MB，剩余 {free_mb} MB，\
             storage.diskReserve 保留 {reserve_mb} MB；空间足够前此处不会存储消息。请删除或移走文件，或扩大磁盘";
        certificate_expiring(file, date) = "证书 {file} 将于 {date} 到期：请续期";
        certificate_expired(file, date) = "证书 {file} 已于 {date} 到期，客户端会拒绝：请续期";
        certificate_not_yet_valid(file, date) =
            "证书 {file} 自 {date} 起生效，客户端会拒绝：请检查本机时钟，或在此之前使用其他证书";

        // Events of a cluster.
        event_shards_moved(count, from, to) = "{count} 个分片已从节点 {from} 迁移到节点 {to}";
        event_replicas_leaving(nodes) = "开始迁出节点 {nodes} 上的副本";
        event_replicas_arriving(nodes) = "开始向节点 {nodes} 复制副本";

        // Requests to webhooks.
        backend_timeout(seconds) = "{seconds} 秒内没有响应";
        backend_status(status) = "后端返回 {status}";
        backend_not_200(status) = "后端返回 {status}：只有 200 算成功";
        backend_redirected(status, location) = "后端返回 {status} 并指向 {location}：请配置直接接收 POST 的地址";
        backend_truncated(status) = "后端返回 {status} 后中断了连接";
        backend_failed() = "后端返回处理失败";
        connection_refused() = "连接被拒绝";
        connection_reset() = "连接被对方重置";

        // Calls to plugins, and their settings.
        plugin_disconnected() = "插件已断开";
        plugin_timeout() = "插件没有及时响应";
        plugin_busy() = "插件过于繁忙";
        plugin_failed(error) = "插件出错：{error}";
        plugin_bad_response() = "无法理解插件的应答";
        setting_needs_texts(name) = "更改 `{name}` 需要查看消息内容的权限";
        setting_needs_secret(address, secret) = "更改 `{address}` 时需重新输入 `{secret}`，或将其留空";
        setting_masked(name) = "`{name}` 已更改，但仍含有 ******：请重新输入其中的凭据";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_reason_survives_a_call_in_both_languages() {
        let status = crash_loop(next_try(exit_code(3), "1.5")).into_status(tonic::Code::Aborted);
        assert_eq!(status.message(), "exit 3; next try in 1.5 s; crash loop");
        assert_eq!(in_chinese(&Reason::from_status(&status)), "退出码 3；1.5 秒后重试；反复崩溃");
    }

    #[test]
    fn reasons_of_other_releases_stay_in_english() {
        let without_code = Reason::from_status(&tonic::Status::aborted("exit 3"));
        let unknown_code = Reason { code: "later".into(), ..exit_code(3) };
        let other_values = Reason { values: Vec::new(), ..exit_code(3) };
        for reason in [without_code, unknown_code, other_values] {
            assert_eq!(in_chinese(&crash_loop(reason)), "exit 3；反复崩溃");
        }
    }

    #[test]
    fn constants_match_their_codes() {
        let codes = [connect_failed("", ""), cpu_shortage(0), damaged("", ""), disk_full_until("", "", 0, 0, 0, 0)]
            .map(|reason| reason.code);
        assert_eq!(codes, [CONNECT_FAILED, CPU_SHORTAGE, DAMAGED, DISK_FULL]);
    }
}
