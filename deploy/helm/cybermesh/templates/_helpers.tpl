{{/* The labels of one component: (list $ "validator") */}}
{{- define "labels" -}}
{app.kubernetes.io/name: cybermesh, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{- define "pod" -}}
automountServiceAccountToken: false
# The variables of a service named cybermesh would look like settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}

{{- define "unprivileged" -}}
{{ include "pod" . }}
securityContext:
  {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- define "confined" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{- define "container" -}}
image: {{ required "set `image` to the image of a release, with its tag" .Values.image | quote }}
{{ include "confined" . }}
{{- end }}

{{- define "validatorContainer" -}}
image: {{ .Values.validators.image | default .Values.image | required "set `image` to the image of a release, with its tag" | quote }}
{{ include "confined" . }}
{{- end }}

{{- define "genesis" -}}
{{- if not (regexMatch "^[0-9a-f]{64}$" (toString .Values.genesis)) }}{{ fail "set `genesis` to the hash that `cybermesh cluster init` printed" }}{{ end }}
{{- quote .Values.genesis }}
{{- end }}

{{/* The label that gives a machine to one validator. A kubelet cannot change a label with this prefix, whereas it
     could drop its host name to defeat an anti-affinity, and then receive every validator's key. */}}
{{- define "machineLabel" -}}
{{ .Values.validators.machineLabel | default (print "node-restriction.kubernetes.io/" .Release.Name) | quote }}
{{- end }}

{{/* The claim of a StatefulSet: (list $ "1Gi") */}}
{{- define "disk" -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ last . | quote }}}}
      {{- with (first .).Values.storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{/* The variables with which a client finds the nodes and shows its certificate. */}}
{{- define "client" -}}
- {name: CYBERMESH_HOME, value: /config}
- {name: CYBERMESH_TLS_CERTIFICATE, value: /secret/tls.crt}
- {name: CYBERMESH_TLS_KEY, value: /secret/tls.key}
- {name: CYBERMESH_TLS_AUTHORITY, value: /secret/ca.crt}
{{- if .Values.kafka.properties }}
- {name: CYBERMESH_KAFKA_SETTINGS, value: /secret/kafka.properties}
{{- end }}
{{- end }}

{{- define "endpoints" -}}
{{- $nodes := list }}
{{- range until (int .Values.validators.count) }}
{{- $name := printf "%s-%d" $.Release.Name . }}
{{- $host := printf "%s.%s.svc" $name $.Release.Namespace }}
{{- $nodes = append $nodes (dict "name" $name "grpc" (print $host ":7401") "http" (print $host ":7402")) }}
{{- end }}
{{- dict "genesis" .Values.genesis "nodes" $nodes "brokers" .Values.kafka.brokers | toJson }}
{{- end }}

{{/* The port of `listen` in a gateway's file, or nothing. */}}
{{- define "listenPort" -}}
{{- (fromToml .).listen | default "" | regexFind "[0-9]+$" }}
{{- end }}

{{/* A name with the addresses of all pods of a component, also of those that are not ready: (list $ "bridge" "8443") */}}
{{- define "service" -}}
{{- $labels := include "labels" (slice . 0 2) -}}
apiVersion: v1
kind: Service
metadata: {name: {{ (first .).Release.Name }}-{{ index . 1 }}, labels: {{ $labels }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: metrics, port: 7403}{{ with last . }}, {name: https, port: {{ . }}}{{ end }}]
{{- end }}

{{/* A gateway or the forwarder: (dict "root" $ "name" "falco" "kind" "gateway" "option" "--key=…" "own" its values) */}}
{{- define "clientWithDisk" -}}
{{- $root := .root }}
{{- $name := printf "%s-%s" $root.Release.Name .name }}
{{- $labels := include "labels" (list $root .name) }}
{{- $resources := .own.resources | default $root.Values.clients.resources | toJson -}}
{{ include "service" (list $root .name (include "listenPort" .own.config)) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}-config, labels: {{ $labels }}}
data: {{ dict "endpoints.json" (include "endpoints" $root) "config.toml" .own.config | toJson }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ dig "replicas" 1 .own }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}, annotations: {checksum/config: {{ print (include "endpoints" $root) .own.config | sha256sum | quote }}}}
    spec:
      {{- include "unprivileged" $root | nindent 6 }}
      initContainers:
        - name: keys
          image: {{ $root.Values.copyImage | quote }}
          {{- include "confined" $root | nindent 10 }}
          # A key that has left the secret also leaves the disk.
          command: [sh, -ec, 'rm -f /data/*.key; cp /secret/*.key /data/; rm /data/tls.key; find /data -maxdepth 1 -name "*.key" -exec chmod 600 {} +']
          resources: {{ $resources }}
          volumeMounts: &mounts
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
      containers:
        - name: {{ .kind }}
          {{- include "container" $root | nindent 10 }}
          args: [{{ .kind }}, --config=/config/config.toml, {{ .option }}, "--metrics=0.0.0.0:7403"]
          # kafka.properties may name its CA by a relative path.
          workingDir: /secret
          # Some settings are secrets, such as the URL of a webhook. The file names them as "$NAME".
          envFrom: [{secretRef: {name: {{ $name }}-env, optional: true}}]
          env:
            {{- include "client" $root | nindent 12 }}
            - {name: CYBERMESH_PASSPHRASE_FILE, value: /secret/passphrase}
          ports: [{name: metrics, containerPort: 7403}]
          {{- if eq .kind "gateway" }}
          readinessProbe: {exec: {command: [cybermesh, node, doctor, --ready, --metrics, "127.0.0.1:7403"]}, timeoutSeconds: 5}
          {{- else }}
          {{- /* A sink that is down must not fail an upgrade. The alerts watch the sinks. */}}
          readinessProbe: {httpGet: {path: /metrics, port: metrics}}
          {{- end }}
          resources: {{ $resources }}
          volumeMounts: *mounts
      volumes:
        - {name: config, configMap: {name: {{ $name }}-config}}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 288}}
  {{- include "disk" (list $root $root.Values.clients.disk) | nindent 2 }}
{{- end }}
