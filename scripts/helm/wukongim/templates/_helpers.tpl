{{/* Name of the StatefulSet, and the beginning of all other names. Kubernetes adds up to 11 characters to it. */}}
{{- define "wukongim.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* Domain of the pods. The search list of a pod completes it, so the domain of the cluster is not needed. */}}
{{- define "wukongim.podDomain" -}}
{{ include "wukongim.name" . }}-headless.{{ .Release.Namespace }}.svc
{{- end }}

{{/* A value as text. Helm reads numbers as floats, and would print 20261228 as 2.0261228e+07. */}}
{{- define "wukongim.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- define "wukongim.secretName" -}}
{{ .Values.existingSecret | default (include "wukongim.name" .) }}
{{- end }}

{{- define "wukongim.releaseLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the pods of hooks or of a restore. */}}
{{- define "wukongim.nodeLabels" -}}
{{ include "wukongim.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "wukongim.labels" -}}
{{ include "wukongim.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Ports by name. Those for clients are public. */}}
{{- define "wukongim.clientPorts" -}}
tcp: 5100
ws: 5200
{{- if .Values.tls.secretName }}
tls: 5110
wss: 5210
{{- end }}
{{- with dig "clients" "addr" "" .Values.config }}
client-api: {{ splitList ":" . | last }}
{{- end }}
{{- end }}

{{- define "wukongim.apiPorts" -}}
api: 5001
manager: 5300
{{- if .Values.tls.secretName }}
api-tls: 5443
{{- end }}
{{- end }}

{{/* Settings that `config` cannot change. They are the same from 3 to 16 pods, so that scaling restarts no pod. */}}
{{- define "wukongim.fixedConfig" -}}
{{- $any := ternary "[::]" "0.0.0.0" (.Values.ipv6 | default false) -}}
addr: tcp://{{ $any }}:5100
wsAddr: ws://{{ $any }}:5200
httpAddr: "{{ $any }}:5001"
manager:
  addr: "{{ $any }}:5300"
{{- if .Values.tls.secretName }}
tlsAddr: tcp://{{ $any }}:5110
wssAddr: wss://{{ $any }}:5210
httpsAddr: "{{ $any }}:5443"
tls:
  certFile: /etc/wukongim/tls/tls.crt
  keyFile: /etc/wukongim/tls/tls.key
{{- end }}
cluster:
  nodeId: auto
  addr: tcp://{{ $any }}:11110
  initNodes:
    {{- range until (min 3 .Values.replicas | int) }}
    - {{ include "wukongim.name" $ }}-{{ . }}.{{ include "wukongim.podDomain" $ }}:11110
    {{- end }}
{{- end }}

{{/* Content of wk.yaml. */}}
{{- define "wukongim.config" -}}
{{- /* Repeats values.yaml, because `helm upgrade --reuse-values` ignores the defaults of a new chart. */ -}}
{{- $config := dict "customerService" (dict "visitorsOn" false) -}}
{{- /* The data remember that they had a token. Only an empty text in the file drops it. */ -}}
{{- if .Values.apiWithoutToken -}}
{{- $_ := set $config "managerToken" "" -}}
{{- end -}}
{{- with .Values.ingress -}}
{{- if and .enabled .tlsSecretName -}}
{{- $_ := set $config "external" (dict "wssAddr" (printf "wss://%s" .host)) -}}
{{- else if .enabled -}}
{{- $_ := set $config "external" (dict "wsAddr" (printf "ws://%s" .host)) -}}
{{- end -}}
{{- end -}}
{{- $config = mergeOverwrite $config (deepCopy .Values.config) (include "wukongim.fixedConfig" . | fromYaml) -}}
{{- /* No hook can see whether the data are of 0.7 or older, so the keys that such data need are always required. */ -}}
{{- range $value := list $config.tokenAuthOn ($config.customerService).visitorsOn -}}
{{- if not (has (toString $value | lower) (list "true" "false")) -}}
{{- fail "set config.tokenAuthOn and config.customerService.visitorsOn to true or false. Without them, 0.7 ran as with tokenAuthOn: false and visitorsOn: true" -}}
{{- end -}}
{{- end -}}
{{- toYaml $config -}}
{{- end }}

{{/* Fields that all pods share. */}}
{{- define "wukongim.podFields" -}}
automountServiceAccountToken: false
{{- /* The variables of a Service named wk would look like settings. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Fields that all containers share. */}}
{{- define "wukongim.containerFields" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
image: {{ printf "%s:%s" .Values.image.repository (include "wukongim.text" $tag) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Settings and files of a node. */}}
{{- define "wukongim.nodeContainerFields" -}}
{{ include "wukongim.containerFields" . }}
env:
  - name: WK_CLUSTER_TOKEN_FILE
    value: /etc/wukongim/secrets/clusterToken
  {{- if not .Values.apiWithoutToken }}
  - name: WK_MANAGERTOKEN_FILE
    value: /etc/wukongim/secrets/managerToken
  {{- end }}
  - name: WK_MANAGER_PASSWORD_FILE
    value: /etc/wukongim/secrets/managerPassword
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: WK_CLUSTER_SERVERADDR
    value: $(POD_NAME).{{ include "wukongim.podDomain" . }}:11110
  {{- if .Values.zones }}
  - name: WK_CLUSTER_ZONE
    valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
  {{- end }}
  {{- range $name, $value := .Values.env }}
  - name: {{ $name }}
    value: {{ include "wukongim.text" $value | quote }}
  {{- end }}
{{- $envFrom := .Values.envFrom | default list }}
{{- if and .Values.restore (.Values.backup).secretName }}
{{- $envFrom = append $envFrom (dict "secretRef" (dict "name" .Values.backup.secretName)) }}
{{- end }}
{{- with $envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: data, mountPath: /root/wukongim}
  - {name: config, mountPath: /etc/wukongim/config, readOnly: true}
  - {name: secrets, mountPath: /etc/wukongim/secrets, readOnly: true}
  {{- if .Values.tls.secretName }}
  - {name: tls, mountPath: /etc/wukongim/tls, readOnly: true}
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Settings and files of the first node, for a pod with another name: that of a restore, or of the hook `check`. */}}
{{- define "wukongim.firstNodeContainerFields" -}}
{{ include "wukongim.nodeContainerFields" . | replace "$(POD_NAME)" (printf "%s-0" (include "wukongim.name" .)) }}
{{- end }}

{{/* Container that makes the backups. It finds the sockets of the node in /dev/shm, which a pod shares. The defaults
repeat values.yaml, for `helm upgrade --reuse-values`. */}}
{{- define "wukongim.backupContainer" -}}
{{- $backup := .Values.backup -}}
{{- $resources := dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "cpu" 1 "memory" "1Gi") -}}
- name: backup
  {{- include "wukongim.containerFields" . | nindent 2 }}
  resources: {{- $backup.resources | default $resources | toYaml | nindent 4 }}
  command:
    - bash
    - -c
    - |
      if [[ $POD_NAME == *-0 ]]; then
        exec wkctl backup --restic --daily {{ $backup.time | default "03:00" }}{{ with dig "keep" 7 $backup | int }} --keep {{ . }}{{ end }}{{ with $backup.checkCycle }} --check-cycle {{ . }}{{ end }}
      fi
      trap 'exit 0' TERM
      sleep infinity & wait
  env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    - {name: XDG_CACHE_HOME, value: /tmp}
  envFrom:
    # A missing Secret must not keep the pod unready.
    - secretRef: {name: {{ $backup.secretName | quote }}, optional: true}
  volumeMounts:
    - {name: backup-tmp, mountPath: /tmp}
{{- end }}

{{/* Volumes of a node, except `data` and `config`. */}}
{{- define "wukongim.nodeVolumes" -}}
- name: secrets
  secret: {secretName: {{ include "wukongim.secretName" . }}, defaultMode: 0440}
{{- with .Values.tls.secretName }}
- name: tls
  secret: {secretName: {{ . }}, defaultMode: 0440}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Size of new claims. An existing StatefulSet keeps its size, because Kubernetes refuses to change it. */}}
{{- define "wukongim.claimSize" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "wukongim.name" .) -}}
{{ (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- else -}}
{{ include "wukongim.text" .Values.persistence.size }}
{{- end -}}
{{- end }}

{{- define "wukongim.claimSpec" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ include "wukongim.claimSize" . | quote }}}}
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . }}
{{- end }}
{{- end }}
