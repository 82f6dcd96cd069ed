# WuKongIM, one file for all daemons. Every value below is the default; remove what you do not change.
# Environment: WK_<KEY>, dots become underscores: cluster.nodeId is WK_CLUSTER_NODEID. It beats the file; flags beat both.
# A relative folder begins where the node is started, ~ is the home folder. The file is UTF-8 or UTF-16; any other encoding is named in its first line: # coding: gbk
# Times: 500ms, 5s, 3m, 2h, 7d. Sizes: 512KB, 256MB, 1GB. Write the unit. `wksupervisor check` reports every problem at once.

mode: debug                       # debug, release, bench, test: log level and API pages
rootDir: ~/wukongim               # logs, data and generated secrets live below
# dataDir: /var/lib/wukongim      # default <rootDir>/data; --data DIR overrides it

addr: tcp://0.0.0.0:5100          # clients, TCP
wsAddr: ws://0.0.0.0:5200         # clients, WebSocket
# wssAddr: wss://0.0.0.0:5210     # clients, WebSocket with TLS; needs tls.certFile, as the next two
# tlsAddr: tcp://0.0.0.0:5110     # clients, TCP with TLS
# httpsAddr: 0.0.0.0:5443         # business API with TLS, beside httpAddr
httpsOnly: false                  # true: httpAddr, manager.addr and demo.addr answer this machine only, unless they are set
# tls:                            # changed files are used within 10s, no connection ends
#   certFile: /path/fullchain.pem # certificate with its chain; wssConfig.certFile and .keyFile are older names
#   keyFile: /path/privkey.pem    # not set: the key is in certFile
# httpAddr: 0.0.0.0:5001          # business API; default: this machine only without managerToken; all addresses with it, and in a container
# managerToken: ""                # required header `token` of the API when set
managerUID: ____manager
tokenAuthOn: false                # true: CONNECT needs the token set by POST /user/token. Use true in production
whitelistOffOfPerson: true        # true: allow lists of persons are not checked
stress: false                     # true: stress API, and no token is checked
disableEncryption: false
disableJSONRPC: false
disableCMDMessageSync: false
connIdleTime: 3m                  # a connection without data for this long is closed

# clients:                        # a port on which users read their own lists and histories with the token of their login; needs tokenAuthOn
#   addr: 0.0.0.0:5400            # not set: no such port
#   tls: true                     # with the certificate of tls; not set: a proxy in front of the port handles TLS
#   deny: [/channel/readers]      # paths that clients cannot use
#   editFor: 15m                  # users can edit their own messages for this time; not set: never
#   secret: ""                    # your backend signs tokens of users with it, also without addr; two while you change it
# external:                       # what clients are told by /route; derived when empty
#   ip: ""
#   tcpAddr: ""
#   wsAddr: ""
#   wssAddr: ""                   # with the name in the certificate: wss://im.example.com:5210, or that of a proxy that ends TLS
#   tlsAddr: ""                   # the same for tlsAddr: im.example.com:5110
#   apiUrl: ""
#   managerAddr: ""               # shown by /varz
# intranet:
#   tcpAddr: ""                   # told by /route?intranet=1

manager:
  on: true
  # addr: 0.0.0.0:5300            # default: this machine only without managerToken
  # password: ""                  # of the operator admin; made at the first start and shown once
demo:
  on: true                        # default with mode: release or tokenAuthOn: false. The demo lets strangers make users
  # addr: 0.0.0.0:5172            # default: this machine only without managerToken
  kill: false                     # true: visitors may kill workers
# auth:
#   users: ["admin:password:*"]   # none by default
jwt:
  # secret: ""                    # generated into the data folder
  expire: 720h
  issuer: wukongim

logger:
  level: 0                        # 0 by mode, 1 debug, 2 info, 3 warn, 4 error
  dir: logs                       # relative to rootDir
  traceOn: false                  # no effect yet; see trace.messages
trace:
  messages: false                 # true: the manager shows the way of each message through the node
  # prometheusApiUrl: http://prometheus:9090   # charts of the manager

channel:
  subscriberCompressOfCount: 0    # webhooks have more receivers than this compressed; 0: never
conversation:
  on: true
  syncInterval: 1m                # no effect yet
  syncOnce: 100                   # no effect yet
  userMaxCount: 1000
messageRetry:
  interval: 60s
  scanInterval: 30s
  maxCount: 5
tag:
  expire: 20m
customerService:
  visitorsSuffix: ___vstr
  # visitorsOn: true              # visitors log in without a token until one is set for them; false: everyone needs one

webhook:
  # httpAddr: http://backend/webhook
  # grpcAddr: backend:6979        # gets all events when both are set
  msgNotifyEventPushInterval: 500ms
  msgNotifyEventCountPerPush: 100
  msgNotifyEventRetryMaxCount: 5
  # focusEvents: [msg.offline]    # msg.notify, msg.offline, user.onlinestatus; default: all
  # offlineAfter: 10s             # msg.offline also when a phone has not acknowledged a message for so long: its app is suspended. 1s to 3m
  # endpoints:                    # further backends, each with a queue of its own
  #   - name: orders
  #     url: https://orders/im    # grpc://host:port for gRPC
  #     events: [msg.notify]      # default: all
  #     channelTypes: [1, 2]      # default: all
  #     secret: whsec_...         # signs each request; two while you change it
  #     batch: false              # true: msg.offline is an array
  #     keepFor: 7d               # how long messages wait for this backend
  # replayFor: 1h                 # how far back messages can be sent again
# agent:
#   webhook:
#     httpAddr: ""                # messages of agent channels go there instead
# datasource:
#   addr: http://backend/datasource
#   pull: [channelInfo, subscribers, blacklist, whitelist]   # of channels that nobody has told the node of; default: nothing
hooks:
  beforeSend:                     # the backend says of each message whether it may be sent
    # url: http://backend/before-send
    # channelTypes: [2]           # not set: messages of all channels
    timeout: 1s                   # at most 3s
    onTimeout: allow              # without an answer a message is sent (allow), or its sender may try again (refuse)
    # secret: ""                  # signs the requests
alerts:                           # what the manager shows as "Needs you" is told when it begins and when it ends, see docs/operate.md
  after: 1m                       # shorter problems are not reported; one is solved when it was gone for three times as long
  language: en                    # en, zh
  # receivers:                    # default: nobody is told
  #   - name: team
  #     url: https://hooks.slack.com/services/...   # a chat, a webhook, or smtps://user:password@host for mail
  #     kind: slack               # webhook, slack, feishu, dingtalk, wecom, mail; not set: chosen by url
  #     secret: ""                # signs requests to a webhook (whsec_...), Feishu or DingTalk
  #     to: [ops@example.com]     # mail only, as the next one
  #     from: node@example.com    # not set: the user in url
plugin:
  timeout: 1s                     # a plugin that is asked about a message has to answer within
  sendBudget: 2s                  # all plugins together
  order: desc                     # larger priorities first; legacy: smaller ones
  failOpen: false                 # true: a message passes when a plugin fails; false: reason 15
  # required: [wk.plugin.filter]  # without these plugins no message passes
  botToBot: false                 # true: assistants answer each other
  receiveTime: 10s                # what an assistant may take for a message: it gets 1,800 within this time, the next ones wait
  warmup: 3s                      # a new plugin may prepare itself before it is called
  maxFrame: 16MB
  enable: true                    # programs in the folder of plugins run
  hotReload: true                 # also those that are put there, replaced or removed later
  stopTimeout: 5s                 # a plugin that is to end may take so long
  memory: 1GB                     # a plugin that takes more is ended and started again
  # memoryOf: [wk.plugin.search=4GB]
  # env: [HTTPS_PROXY=http://proxy:3128]   # variables for plugins
  # dir: ~/wukongim/plugins       # program files
  # sandboxDir: ~/wukongim/plugins/plugindata
  # socketPath: ""                # where plugins connect; default: in the runtime folder
  # install: []                   # URLs of plugins to install at the start

cluster:
  nodeId: 1001                    # 1 to 1023
  addr: tcp://0.0.0.0:11110
  # serverAddr: 10.0.0.1:11110    # how other nodes reach this one
  # initNodes: [1001@10.0.0.1:11110, 1002@10.0.0.2:11110, 1003@10.0.0.3:11110]
  # seed: 1001@10.0.0.1:11110     # join an existing cluster
  # token: ""                     # the same on all nodes, 16 characters or more: `openssl rand -hex 16` makes one
  role: replica                   # no effect, as the replica counts: every node keeps a copy of everything
  slotCount: 1024                 # fixed: another number has no effect
  slotGroupCount: 16              # bootstrap only
  slotReplicaCount: 3
  channelReplicaCount: 3
  reqTimeout: 10s                 # no effect, as the next one
  pongMaxTick: 30
  insecure: false                 # true: nothing is encrypted between nodes
  threads: 0                      # for the raft groups. 0: cores / 4, at least 2; with up to 3 cores 1
raft:
  heartbeat: 250ms
  electionMin: 750ms
  electionMax: 1250ms
  logBudget: 256MB                # log that stays for nodes which are away; one that lacks more gets copies of its groups
storage:
  # raftDir: /fast/disk/raft
  # acceptLogLoss: ""             # for one start, when a damaged raft log cannot be restored: the value that the error names
  # cache: 512MB                  # not set: a quarter of the memory that the daemon may use (machine, control groups), at most 4GB
  flushEvery: 30s
  diskReserve: 1GB                # with less free on the disk of dataDir or raftDir no message is stored; reads go on
retention:                        # how much of the messages is kept; not set, or 0: all. The oldest go first, see docs/space.md
  # maxAge: 90d                   # of each channel: messages that are older go
  # maxCount: 10000               # of each channel: so many of the newest stay
  # maxBytes: 100MB               # of each channel: the newest stay that take so much on disk
  # totalBytes: 50GB              # what the messages of all channels may take on disk
  # types:                        # limits of a channel type, 1 to 12: 2 are groups
  #   2:
  #     maxCount: 1000
channelRuntime:
  cache: 100000
  idle: 10m
  batchMessages: 256
  batchBytes: 512KB
  queueMessages: 4096
membership:
  autoJoin: true                  # no effect yet

gateway:
  subReactors: 0                  # 0: max(1, cores / 2)
  reactor: auto                   # auto: io_uring, or epoll where that is not allowed (Docker); io_uring: no start without it; epoll
  pingAfter: 30s                  # silent WebSockets get a PING: nginx closes them after 60s. Its answer is no data for connIdleTime
proxyProtocol:
  mode: auto                      # auto, off, required
  # trusted: [10.0.0.0/8]         # not set: everybody may send it
limits:
  handshakeTimeout: 10s
  frameBytes: 1MB
  framesUnsettled: 64
  bytesUnsettled: 256KB
  parseAheadBytes: 1MB
  outboundBytes: 8MB
  outboundTotalBytes: 256MB
  connectionsPerAddress: 0        # 0: no bound
  messagesPerSecond: 0            # of a user, all connections together; 0: no limit. Above it a SENDACK says 22; bursts of 5s pass
workers:                          # processes of each pool, 1 to 64
  user: 1
  channel: 1
  push: 1
  oneProcess: false               # true: all three pools in each of `user` processes, a little less CPU
links:
  batches: 2                      # batches under way to a daemon, not yet received
  batchItems: 1024

supervisor:
  # runtimeDir: /run/wukongim
  startTimeout: 60s
  stopTimeout: 75s
  startRetries: 0
  # Processes on their way to ready at once, each begun when what it requires is ready; 0: all, and at once.
  startParallelism: 0
  cgroup: auto                    # control groups for the daemons: auto (what systemd delegates), off, or a folder of the tree
  journal: auto                   # events also go to the systemd journal: auto, off, or the path of its socket
  sandbox: true                   # daemons may write only where they have to (Landlock); a core file in a folder needs it off
  logBytes: 64MB                  # a larger log gives its older lines to <name>.log.1
  # adminGroup: ""                # who may use wkctl beside root and the user of the node: members may do everything
  # operatorGroup: ""             # start, stop, restart, scale, roll, hold, reset
  # viewerGroup: ""               # look
  # daemons:                      # cluster, gateway, api, worker.user, worker.channel, worker.push, plugin-host; these are the defaults
  #   gateway:
  #     restart: always           # always, on-failure, never
  #     startTimeout: 60s         # not set: supervisor.startTimeout
  #     startTimeoutMax: 10m      # for one that is seen to work
  #     stopTimeout: 45s          # cluster 30s, others 10s
  #     hardStopTimeout: 5m       # set for cluster alone: at stopTimeout it is killed only when it does not work
  #     maxRestarts: 0            # 0: never given up
  #     backoff:                  # pauses between restarts: none after the first crash, then base, times factor each, up to cap
  #       base: 200ms
  #       factor: 2
  #       cap: 30s
  #       jitter: 0.2             # each is longer or shorter by up to this share
  #       resetAfter: 60s         # ready for so long (and twice the last pause) its crashes are forgotten
  #     liveness:                 # found hung after so many missed checks in a row; a period of its own costs wake-ups of its own
  #       period: 10s
  #       timeout: 2s
  #       failures: 3
  #     abortOnTimeout: false     # at the end of its start timeout: SIGABRT for a core instead of SIGTERM
  #     escalateAfter: 10m        # not set: never. A crash loop that lasts for so long ends the node, exit code 101; what started it decides
  #     unreadyRestart: 5m        # not set: left alone. Restarted when it says for so long that it takes no work
  #     orphans: adopt            # when the supervisor dies: adopt (it lives on), kill
  #     memoryMax: 4GB            # not set: none, as the next three; cgroup v2 with delegated controllers
  #     pidsMax: 1000
  #     cpuWeight: 100
  #     filesMax: 1000000         # open files
benchApi:
  on: false                       # no effect yet
