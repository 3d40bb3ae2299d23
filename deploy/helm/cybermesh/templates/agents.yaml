{{- $own := .Values.agent }}
{{- $labels := include "labels" (list . "agent") }}
{{- if $own.machines }}
{{- /* Preemption ignores the disruption budget, and the agents arrive on all machines at once. */}}
{{- with $class := $own.priorityClassName }}
{{- if ne $class $.Values.validators.priorityClassName }}
{{- fail "agents with a priority class could evict all validators; set the same validators.priorityClassName first" }}
{{- end }}
{{- range until (int $.Values.validators.count) }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d-0" $.Release.Name .) }}
{{- if and $pod (ne $class ($pod.spec.priorityClassName | default "")) }}
{{- fail (printf "%s still runs without the class %s; upgrade without agent.priorityClassName, and evict each validator first" $pod.metadata.name $class) }}
{{- end }}
{{- end }}
{{- end }}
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
      priorityClassName: {{ quote $own.priorityClassName }}
      containers:
        - name: agent
          image: {{ quote .Values.image }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [NET_ADMIN]}}
          # A reinstalled machine has lost its agent's key, and the former agent keeps its name.
          command: [cybermesh-agent, --join, /secret/agent.ticket, --name, $(MACHINE), --unique-name{{ range concat $own.machines $own.neverBlock }}, --never-block, {{ quote . }}{{ end }}]
          args: {{ toJson $own.options }}
          env: [{name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          readinessProbe: {exec: {command: [cybermesh-agent, status, --ready]}, timeoutSeconds: 5}
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/cybermesh-agent}
            - {name: secret, mountPath: /secret, readOnly: true}
            # The agent never blocks a resolver that one of these files names. The container's own
            # /etc/resolv.conf has the cluster's DNS service, so the machine's takes the path of dnsmasq's.
            - {name: resolvers, mountPath: /run/dnsmasq/resolv.conf, readOnly: true}
            - {name: systemd-resolvers, mountPath: /run/systemd/resolve, readOnly: true}
      volumes:
        - {name: resolvers, hostPath: {path: /etc/resolv.conf, type: File}}
        - {name: systemd-resolvers, hostPath: {path: /run/systemd/resolve, type: DirectoryOrCreate}}
        - {name: data, hostPath: {path: /var/lib/cybermesh-agent, type: DirectoryOrCreate}}
        - {name: secret, secret: {secretName: {{ .Release.Name }}-agent, defaultMode: 256}} # 0400
{{- end }}
