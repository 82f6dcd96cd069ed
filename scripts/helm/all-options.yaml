# Values that turn on every optional object of the chart, for `cargo xtask chart`.
config:
  clients: {addr: "0.0.0.0:5400"}
  conversation: {"on": false}
  channelRuntime: {cache: 2000000}
  external: {tcpAddr: "im.example.com:5100"}
env: {WK_LOG_FORMAT: json, WK_RETENTION_MAXCOUNT: 1000000}
envFrom: [{secretRef: {name: more-settings}}]
existingSecret: own-secrets
tls: {secretName: own-certificate}
imagePullSecrets: [{name: pull}]
persistence: {storageClass: fast}
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
ingress: {enabled: true, host: im.example.com, className: nginx, tlsSecretName: own-certificate, annotations: {example.com/a: b}}
networkPolicy: {enabled: true}
apiWithoutToken: true
ipv6: true
hooks:
  resources: {limits: {cpu: 1, memory: 128Mi}}
  podLabels: {team: chat}
  podAnnotations: {example.com/team: chat}
backup: {secretName: restic, time: "19:30", keep: 30, checkCycle: 30}
metrics: {serviceMonitor: true, labels: {release: prometheus}}
podAnnotations: {example.com/team: chat}
podLabels: {team: chat}
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 1, preference: {matchExpressions: [{key: disk, operator: Exists}]}}
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {team: chat}}}
zones: true
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: chat, operator: Exists}]
priorityClassName: high
extraContainers:
  - name: sidecar
    image: sidecar
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
extraVolumes: [{name: scratch, emptyDir: {}}]
extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
