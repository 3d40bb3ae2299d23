{{- $own := .Values.validators }}
{{- $labels := include "labels" (list . "validator") }}
{{- /* The disruption budget does not cover a deleted StatefulSet. */}}
{{- $next := printf "%s-%d" .Release.Name (int $own.count) }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace $next }}
{{- fail (printf "validators.count is %d, which would delete %s; correct the count, or remove that validator from the chain and delete its StatefulSet first" (int $own.count) $next) }}
{{- end }}
# `--` only ends the options of `cluster install`. See `envFrom` below.
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ .Release.Name }}-start, labels: {{ $labels }}}
data: {START_OPTION: "--"}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ .Release.Name }}, labels: {{ $labels }}}
spec:
  # With `maxUnavailable`, a validator that has no pod at all would not count.
  minAvailable: {{ sub $own.count 1 }}
  selector: {matchLabels: {{ $labels }}}

{{- range until (int $own.count) }}
{{- $name := printf "%s-%d" $.Release.Name . }}
{{- $selector := set (fromYaml $labels) "cybermesh/validator" $name | toJson }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $selector }}}
spec:
  clusterIP: None
  # A validator becomes ready only after it has found its peers.
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports: [{name: peers, port: 7400}, {name: grpc, port: 7401}, {name: https, port: 7402}, {name: metrics, port: 7403}]
{{- with $.Values.outside.from }}
---
# A client compares the answers of several validators, so each has an address of its own.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-outside
  labels: {{ $selector }}
  annotations: {{ toJson $.Values.outside.annotations | replace "$(NAME)" $name }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: {{ concat . $.Values.agent.machines | toJson }}
  # The network policy and the validator's limits for each client need the client's own address.
  externalTrafficPolicy: Local
  # `cybermesh status` also asks a validator that is not ready.
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports: [{name: grpc, port: 7401}, {name: https, port: 7402}]
{{- end }}
---
# Each validator has a StatefulSet of its own. A shared template would have to name all secrets,
# and the kubelet would store a quorum of keys on each machine.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $selector }}}
spec:
  serviceName: {{ $name }}
  replicas: 1
  # A rolling update ignores the disruption budget, and would take several validators down.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {{ $selector }}}
  template:
    metadata: {labels: {{ $selector }}}
    spec:
      {{- include "unprivileged" $ | nindent 6 }}
      nodeSelector: { {{- include "machineLabel" $ }}: {{ $name }}}
      tolerations: {{ toJson $own.tolerations }}
      priorityClassName: {{ quote $own.priorityClassName }}
      initContainers:
        - name: install
          {{- include "validatorContainer" $ | nindent 10 }}
          args: [cluster, install, /chain, --genesis, {{ include "genesis" $ }}, --join, {{ $name }}, --keys, /secret, --passphrase-file, /secret/passphrase
            {{- with $own.caHash }}, --ca-hash, {{ quote . }}{{ end }}, $(START_OPTION)]
          # `--first-start` says that the key has never signed. The operator's own config map sets it,
          # because `helm rollback` would bring a value of the release back.
          envFrom:
            - configMapRef: {name: {{ $.Release.Name }}-start}
            - configMapRef: {name: {{ $.Release.Name }}-first-start, optional: true}
          env: &env
            - {name: CYBERMESH_NODE_HOME, value: /data/node}
            - {name: CYBERMESH_ADMIN__LISTEN, value: "0.0.0.0:7403"}
          resources: {{ toJson $own.resources }}
          volumeMounts: &mounts
            - {name: data, mountPath: /data}
            - {name: chain, mountPath: /chain, readOnly: true}
            - {name: secret, mountPath: /secret, readOnly: true}
      containers:
        - name: node
          {{- include "validatorContainer" $ | nindent 10 }}
          args:
            - start
            {{- if $own.skipReplayCheck }}
            - --skip-replay-check
            {{- end }}
            {{- /* A list becomes its items with commas. Only toJson prints a large number without an exponent. */}}
            {{- range $key, $value := $own.settings }}
            - {{ printf "--set=%s=%s" $key (ternary (toJson $value) (join "," $value) (kindIs "float64" $value)) | quote }}
            {{- end }}
          env: *env
          ports: [{name: metrics, containerPort: 7403}]
          # A start may execute blocks again, migrate the stores and rebuild the state tree.
          startupProbe: {httpGet: {path: /startupz, port: metrics}, periodSeconds: 5, failureThreshold: 720}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 2}
          resources: {{ toJson $own.resources }}
          volumeMounts: *mounts
      volumes:
        - {name: chain, configMap: {name: {{ $.Release.Name }}-chain}}
        - {name: secret, secret: {secretName: {{ $name }}, defaultMode: 288}} # 0440
  {{- include "disk" (list $ $own.disk) | nindent 2 }}
{{- end }}
