#!/bin/sh
# Moves the state of a running site from its pod's emptyDir to a PersistentVolumeClaim, and restarts the site on it.
#
# usage: sh move-state.sh NAMESPACE DEPLOYMENT [STORAGE-CLASS]
#        KUBECTL names another command than kubectl, such as "k3s kubectl".
#
# The claim is DEPLOYMENT-home; an empty one of that name is used as it is. The site's pod is replaced only after the
# copy has been compared with the original, so the script can be repeated after any failure.
set -eu

VOLUME=/var/lib/fedfleet
MARKER=.moved-from

fail() {
    echo "error: $*" >&2
    exit 1
}

kube() { ${KUBECTL:-kubectl} -n "$namespace" "$@"; }
field() { kube get deployment "$deployment" -o "jsonpath={$1}" </dev/null; }
in_site() { kube exec "$pod" -c site -- "$@" </dev/null; }
in_mover() { kube exec "$mover" -- "$@" </dev/null; }

# Prints a field of the site's pod as JSON.
inherited() {
    value=$(field ".spec.template.spec.$1")
    echo "${value:-null}"
}

# Signals the site's processes in its container, apart from their supervisor, which writes only logs.
signal_site() {
    # shellcheck disable=SC2016
    in_site sh -c 'cd /proc && for pid in [0-9]*; do
        [ "$pid" = 1 ] || [ "$pid" = $$ ] || kill -s "$1" "$pid" 2>/dev/null || true
    done' sh "$1"
}

clean_up() {
    [ -z "$is_frozen" ] || signal_site CONT || true
    kube delete pod "$mover" --ignore-not-found --wait=false </dev/null >/dev/null
}

apply_claim() {
    kube apply --server-side "--field-manager=$1" -f - >/dev/null <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $claim}
spec: {$2}
END
}

# Helm adopts a claim with these labels and annotations. It must own the size, so that an upgrade can raise it. The class
# needs a second owner, or an upgrade without storage.storageClassName would try to remove it.
create_claim() {
    existing=$(kube get pvc "$claim" --ignore-not-found -o name </dev/null)
    if [ -z "$existing" ]; then
        size=$(field '.spec.template.spec.volumes[?(@.name=="home")].emptyDir.sizeLimit')
        spec="accessModes: [ReadWriteOnce], resources: {requests: {storage: $size}}"
        apply_claim helm "$spec${class:+, storageClassName: $class}"
    fi
    [ -z "$class" ] || apply_claim move-state "storageClassName: $class"
    kube label pvc "$claim" --overwrite app.kubernetes.io/managed-by=Helm \
        "app.kubernetes.io/instance=$release" app.kubernetes.io/component=site </dev/null >/dev/null
    kube annotate pvc "$claim" --overwrite helm.sh/resource-policy=keep \
        "meta.helm.sh/release-name=$release" "meta.helm.sh/release-namespace=$namespace" </dev/null >/dev/null
}

# The mover runs as the site's user, and on its node, which has the image.
start_mover() {
    kube delete pod "$mover" --ignore-not-found </dev/null >/dev/null
    kube create -f - >/dev/null <<END
apiVersion: v1
kind: Pod
metadata: {name: $mover}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext: $(inherited securityContext)
  imagePullSecrets: $(inherited imagePullSecrets)
  tolerations: $(inherited tolerations)
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: ["$node"]}]}]
  containers:
    - name: mover
      image: $(inherited 'containers[0].image')
      imagePullPolicy: IfNotPresent
      command: [sleep, "86400"]
      resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 256Mi}}
      securityContext: $(inherited 'containers[0].securityContext')
      volumeMounts: [{name: home, mountPath: $VOLUME}]
  volumes: [{name: home, persistentVolumeClaim: {claimName: $claim}}]
END
    kube wait pod "$mover" --for=condition=Ready --timeout=300s </dev/null >/dev/null ||
        fail "no pod can mount the claim $claim: see kubectl -n $namespace describe pvc $claim;" \
            "for another StorageClass, delete that claim and name the class as the third argument"
}

copy() {
    entries="cd $VOLUME && find . -mindepth 1 -maxdepth 1 ! -name lost+found ! -name $MARKER"
    content=$(in_mover sh -c "$entries")
    origin=$(in_mover sh -c "cat $VOLUME/$MARKER 2>/dev/null || true")
    if [ -n "$content" ] && [ "$origin" != "$uid" ]; then
        fail "the claim $claim has the state of another pod: to continue with that state, upgrade with" \
            "storage.abandon as Helm's refusal says; to replace it, back it up and delete the claim"
    fi
    in_mover sh -ec "echo $uid >$VOLUME/$MARKER; $entries -exec rm -rf {} +"

    is_frozen=yes
    signal_site STOP
    in_site sh -c "$entries -print0 | tar --create --null --files-from - --warning=no-file-ignored" |
        kube exec -i "$mover" -- tar --extract --preserve-permissions --directory "$VOLUME"
    in_mover sync -f "$VOLUME"

    files="find . -name lost+found -prune -o -type f ! -name $MARKER ! -name '*.log' -print0"
    digest="cd $VOLUME && $files | sort -z | xargs -0 sha256sum | sha256sum"
    copied=$(in_mover sh -c "$digest")
    original=$(in_site sh -c "$digest")
    [ "$copied" = "$original" ] || fail "the copy differs from the site's state, which is unchanged: run this again"
}

main() {
    [ $# -eq 2 ] || [ $# -eq 3 ] || fail "usage: sh move-state.sh NAMESPACE DEPLOYMENT [STORAGE-CLASS]"
    namespace=$1
    deployment=$2
    class=${3:-}
    claim=$deployment-home
    mover=$deployment-move-state
    is_frozen=

    present=$(field '.spec.template.spec.volumes[?(@.name=="home")].persistentVolumeClaim.claimName')
    if [ -n "$present" ]; then
        echo "the site's state is already in the claim $present"
        return
    fi
    release=$(field '.spec.selector.matchLabels.app\.kubernetes\.io/instance')
    running=$(kube get pods -l "app.kubernetes.io/instance=$release,app.kubernetes.io/component=site" \
        --field-selector status.phase=Running \
        -o 'jsonpath={range .items[*]}{.metadata.name} {.metadata.uid} {.spec.nodeName} {end}' </dev/null)
    # shellcheck disable=SC2086
    set -- $running
    [ $# -eq 3 ] || fail "$deployment has no single running pod: wait for it;" \
        "if the site has never run, upgrade with storage.abandon as Helm's refusal says"
    pod=$1
    uid=$2
    node=$3

    trap clean_up EXIT
    trap 'exit 130' INT TERM HUP
    create_claim
    start_mover
    copy
    kube patch deployment "$deployment" --field-manager=helm --patch "{\"spec\": {\"template\": {\"spec\": {\"volumes\":
        [{\"name\": \"home\", \"emptyDir\": null, \"persistentVolumeClaim\": {\"claimName\": \"$claim\"}}]}}}}" \
        </dev/null >/dev/null
    # The frozen processes must not continue, because the copy would lack what they write.
    is_frozen=
    kube delete pod "$pod" --grace-period=1 --ignore-not-found </dev/null >/dev/null
    echo "the site's state is in the claim $claim: now upgrade with storage.persistent=true"
}

main "$@"
