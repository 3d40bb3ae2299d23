{{- $own := .Values.agent }}
{{- $labels := include "labels" (list . "agent") }}
{{- if $own.machines }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ .Release.Name }}-agent, labels: {{ $labels }}}
spec:
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "pod" . | nindent 6 }}
      # The agent writes the machine's firewall, as root with one capability.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      securityContext: {runAsUser: 0, runAsGroup: 0, seccompProfile: {type: RuntimeDefault}}
      nodeSelector: {{ toJson $own.nodeSelector }}
      tolerations: {{ toJson $own.tolerations }}
      containers:
        - name: agent
          image: {{ quote .Values.image }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [NET_ADMIN]}}
          command: [cybermesh-agent, --join, /secret/agent.ticket, --name, $(MACHINE){{ range $own.machines }}, --never-block, {{ quote . }}{{ end }}]
          args: {{ toJson $own.options }}
          env: [{name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          readinessProbe: {exec: {command: [cybermesh-agent, status]}, timeoutSeconds: 5}
          resources: {{ toJson $own.resources }}
          volumeMounts: [{name: data, mountPath: /var/lib/cybermesh-agent}, {name: secret, mountPath: /secret, readOnly: true}]
      volumes:
        - {name: data, hostPath: {path: /var/lib/cybermesh-agent, type: DirectoryOrCreate}}
        - {name: secret, secret: {secretName: {{ .Release.Name }}-agent, defaultMode: 256}} # 0400
{{- end }}
