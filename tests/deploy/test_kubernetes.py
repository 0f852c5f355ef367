"""Checks each variant in deploy/kubernetes, as `kubectl apply -k` would send it.

Built-in kinds are validated against the Kubernetes schemas (kubernetes-validate), SPIRE's against
clusterspiffeid.yaml next to this file, and cert-manager's against the field lists below.
"""

import os
import re
import runpy
import subprocess
import sys
from base64 import b64decode
from pathlib import Path
from string import Template

import jsonschema
import kubernetes_validate
import pytest

from plumtree_quic import QuicConfig
from plumtree_quic.admin.http import PROBE_PATHS
from plumtree_quic.cli.main import COMMANDS, group
from plumtree_quic.config import Settings
from plumtree_quic.config.keep_for import parse_keep_for
from plumtree_quic.ids import NodeId
from plumtree_quic.security.certs import DevCa
from tests.rigs.kustomize import build, documents, identity
from tests.rigs.pods import environment

DIRECTORY = Path(__file__).parents[2] / "deploy" / "kubernetes"
NODE_VARIANTS = ("autoscaling", "cert-manager", "secrets", "spire", "workers")
# Each of these adds keepers to the variant of the same name.
KEEPERS = ("keepers/cert-manager", "keepers/secrets", "keepers/spire")
VARIANTS = (*NODE_VARIANTS, *KEEPERS, "benchmark")
# The "workers" variant has a second workload, which `objects_of` returns under this name.
BILLING = "workers/billing"
# The same for each workload of the "confirmed" variant.
CONFIRMED_DEPLOYMENTS = ("confirmed/web", "confirmed/billing")
CONFIRMED = (*CONFIRMED_DEPLOYMENTS, "confirmed/keeper")
# Every workload but the benchmark, which runs to completion and is never probed or restarted.
SERVICES = (*NODE_VARIANTS, *KEEPERS, BILLING, *CONFIRMED)
WORKLOAD_KINDS = ("StatefulSet", "Deployment", "Job")

# From the reference documentation of cert-manager (v1) and its csi-driver.
CERT_MANAGER_FIELDS = {
    "Issuer": {"selfSigned", "ca", "acme", "vault", "venafi"},
    "Certificate": {
        "additionalOutputFormats", "commonName", "dnsNames", "duration", "emailAddresses",
        "encodeUsagesInRequest", "ipAddresses", "isCA", "issuerRef", "keystores", "literalSubject",
        "nameConstraints", "otherNames", "privateKey", "renewBefore", "renewBeforePercentage",
        "revisionHistoryLimit", "secretName", "secretTemplate", "subject", "uris", "usages",
    },
}  # fmt: skip
(SPIFFE_ID_SCHEMA,) = documents(Path(__file__).with_name("clusterspiffeid.yaml"))
PRIVATE_KEY_FIELDS = {"algorithm", "encoding", "rotationPolicy", "size"}
CSI_ATTRIBUTES = {
    "issuer-name", "issuer-kind", "issuer-group", "literal-subject", "common-name", "dns-names",
    "ip-sans", "uri-sans", "duration", "is-ca", "key-usages", "key-algorithm", "key-encoding",
    "key-size", "ca-file", "certificate-file", "privatekey-file", "fs-group", "renew-before",
    "reuse-private-key",
}  # fmt: skip


def objects_of(variant):
    """Return a variant's objects, with only one of its workloads."""
    if variant in CONFIRMED:
        name = variant.removeprefix("confirmed/")
        return [
            each
            for each in build(DIRECTORY / "confirmed")
            if each["kind"] not in WORKLOAD_KINDS or each["metadata"]["name"] == name
        ]
    omitted = {"workers": "Deployment", BILLING: "StatefulSet"}.get(variant)
    if omitted is None:
        return build(DIRECTORY / variant)
    keepers = build(DIRECTORY / "keepers" / "cert-manager")
    objects = build(DIRECTORY / "workers")
    return [each for each in objects if each["kind"] != omitted and each not in keepers]


def one(objects, kind):
    (found,) = [each for each in objects if each["kind"] == kind]
    return found


def workload(objects):
    (found,) = [each for each in objects if each["kind"] in WORKLOAD_KINDS]
    return found


def pod(objects):
    return workload(objects)["spec"]["template"]["spec"]


def node_container(objects):
    containers = pod(objects)["containers"]
    (found,) = [each for each in containers if "PLUMTREE_SEEDS" in environment(each)]
    return found


@pytest.mark.parametrize("variant", [*VARIANTS, "confirmed"])
def test_every_object_matches_its_schema(variant):
    for each in build(DIRECTORY / variant):
        if each["kind"] in CERT_MANAGER_FIELDS:
            assert set(each) == {"apiVersion", "kind", "metadata", "spec"}
            assert set(each["spec"]) <= CERT_MANAGER_FIELDS[each["kind"]]
            assert set(each["spec"].get("privateKey", ())) <= PRIVATE_KEY_FIELDS
        elif each["kind"] == "ClusterSPIFFEID":
            jsonschema.validate(each, SPIFFE_ID_SCHEMA)
        else:
            kubernetes_validate.validate(each, "1.31", strict=True)


def test_every_manifest_belongs_to_a_variant():
    referenced = {
        DIRECTORY / "secrets" / "certificates.yaml",
        DIRECTORY / "keepers" / "secrets" / "certificate.yaml",
    }
    for kustomization in DIRECTORY.rglob("kustomization.yaml"):
        (content,) = documents(kustomization)
        referenced |= {
            kustomization,
            *(kustomization.parent / each for each in content["resources"]),
        }
        referenced |= {kustomization.parent / each["path"] for each in content.get("patches", ())}
    assert set(DIRECTORY.rglob("*.yaml")) - referenced == set()


@pytest.mark.parametrize("variant", VARIANTS)
def test_arguments_and_settings_are_valid(variant):
    container = node_container(objects_of(variant))
    command, *arguments = container["args"]
    assert command in COMMANDS
    # Parse the arguments as the CLI would, which rejects unknown ones.
    group.get_command(None, command).make_context(command, arguments)
    settings = Settings.read(environment(container))
    if command == "node":
        grace_s = pod(objects_of(variant))["terminationGracePeriodSeconds"]
        assert grace_s > settings.config.shutdown_timeout


@pytest.mark.parametrize("variant", SERVICES)
def test_kubelet_probes_match_the_nodes_probe_endpoints(variant):
    container = node_container(objects_of(variant))
    settings = Settings.read(environment(container)).node
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    assert settings.http is None
    for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
        probe = container[kind]["httpGet"]
        assert probe["path"] in PROBE_PATHS
        # No host means all of the pod's addresses.
        assert settings.http_probes == f":{ports[probe['port']]}"


@pytest.mark.slow
@pytest.mark.parametrize("variant", SERVICES)
def test_every_pod_has_the_same_zone_and_can_run_status(variant):
    """The alerts advise running `plumtree-quic status` on whichever node they name."""
    container = node_container(objects_of(variant))
    env = environment(container)
    assert env["PLUMTREE_ZONE"] == "main"
    assert env["PLUMTREE_STATE_DIR"] == "/state/plumtree"
    (mount,) = [each for each in container["volumeMounts"] if each["mountPath"] == "/state"]
    assert not mount.get("readOnly")


@pytest.mark.slow
def test_every_workload_is_checked():
    directories = {each.parent for each in DIRECTORY.rglob("kustomization.yaml")}
    bases = ("base", "common", "keepers/base")
    assert directories == {DIRECTORY / each for each in (*VARIANTS, "confirmed", *bases)}
    checked = [workload(objects_of(variant)) for variant in (*SERVICES, "benchmark")]
    for variant in (*VARIANTS, "confirmed"):
        for each in build(DIRECTORY / variant):
            assert each in checked or "template" not in each.get("spec", {})


@pytest.mark.parametrize("variant", SERVICES)
def test_startup_probe_allows_a_slow_start_and_does_not_need_peers(variant):
    container = node_container(objects_of(variant))
    probe = container["startupProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] >= 300
    assert probe["httpGet"] == container["livenessProbe"]["httpGet"]
    assert probe["httpGet"]["path"] not in ("/healthz", "/readyz")


@pytest.mark.parametrize("variant", SERVICES)
def test_each_workload_has_one_disruption_budget_of_its_own(variant):
    objects = objects_of(variant)
    controller = workload(objects)["spec"]
    labels = controller["template"]["metadata"]["labels"]
    (budget,) = [
        each["spec"]
        for each in objects
        if each["kind"] == "PodDisruptionBudget"
        and each["spec"]["selector"]["matchLabels"].items() <= labels.items()
    ]
    assert budget["selector"] == controller["selector"]
    assert budget["maxUnavailable"] == 1


@pytest.mark.parametrize("variant", VARIANTS)
def test_ports_names_and_labels_agree(variant):
    objects = objects_of(variant)
    service, controller = one(objects, "Service"), workload(objects)
    labels = controller["spec"]["template"]["metadata"]["labels"]
    assert service["spec"]["selector"].items() <= labels.items()
    assert service["spec"]["clusterIP"] == "None"
    assert service["spec"]["publishNotReadyAddresses"] is True
    container = node_container(objects)
    ports = {each["name"]: each for each in container["ports"]}
    (service_port,) = service["spec"]["ports"]
    assert service_port["protocol"] == ports["quic"]["protocol"] == "UDP"
    assert service_port["port"] == ports[service_port["targetPort"]]["containerPort"]
    # PLUMTREE_LISTEN is not set: the default is :7946.
    assert "PLUMTREE_LISTEN" not in environment(container)
    assert service_port["port"] == 7946
    name = service["metadata"]["name"]
    # The Service's name resolves to the addresses of all pods.
    names = {f"{name}:7946"}
    if controller["kind"] != "Deployment":
        count = controller["spec"].get("replicas") or controller["spec"]["completions"]
        assert name == (controller["spec"].get("serviceName") or pod(objects)["subdomain"])
        names |= {
            f"{controller['metadata']['name']}-{number}.{name}:7946" for number in range(count)
        }
    if variant in KEEPERS:
        names.add(f"{one(build(DIRECTORY / 'common'), 'Service')['metadata']['name']}:7946")
    assert set(environment(container)["PLUMTREE_SEEDS"].split(",")) <= names


@pytest.mark.parametrize("variant", NODE_VARIANTS)
def test_policies_select_the_pods_and_allow_their_traffic(variant):
    objects = objects_of(variant)
    labels = workload(objects)["spec"]["template"]["metadata"]["labels"]
    assert workload(objects)["spec"]["selector"]["matchLabels"].items() <= labels.items()
    network = one(objects, "NetworkPolicy")
    assert network["spec"]["podSelector"]["matchLabels"].items() <= labels.items()
    ports = node_container(objects)["ports"]
    opened = {
        (port["port"], port["protocol"])
        for rule in network["spec"]["ingress"]
        for port in rule["ports"]
    }
    assert opened == {(each["containerPort"], each.get("protocol", "TCP")) for each in ports}
    (to_others,) = [
        rule
        for rule in network["spec"]["egress"]
        if rule["to"] == [{"podSelector": network["spec"]["podSelector"]}]
    ]
    assert to_others["ports"] == [{"port": 7946, "protocol": "UDP"}]
    (anti_affinity,) = pod(objects)["affinity"]["podAntiAffinity"].values()
    assert (
        anti_affinity[0]["podAffinityTerm"]["labelSelector"]["matchLabels"].items()
        <= labels.items()
    )


@pytest.mark.parametrize("variant", [*SERVICES, "benchmark"])
def test_containers_run_with_least_privilege(variant):
    spec = pod(objects_of(variant))
    assert spec["automountServiceAccountToken"] is False
    assert spec["securityContext"]["runAsNonRoot"] is True
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    volumes = {each["name"] for each in spec["volumes"]} | {"state"}
    for each in spec["containers"] + spec.get("initContainers", []):
        assert each["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert {mount["name"] for mount in each["volumeMounts"]} <= volumes
        assert each["resources"]["requests"].keys() >= {"cpu", "memory"}
        assert "memory" in each["resources"]["limits"]


# --- one identity per pod -------------------------------------------------------------------------


@pytest.mark.parametrize("variant", ["cert-manager", "benchmark"])
def test_csi_driver_issues_certificates_that_a_node_accepts(variant):
    objects = objects_of(variant)
    (volume,) = [each["csi"] for each in pod(objects)["volumes"] if each["name"] == "identity"]
    attributes = {
        key.removeprefix("csi.cert-manager.io/"): value
        for key, value in volume["volumeAttributes"].items()
    }
    assert set(attributes) <= CSI_ATTRIBUTES
    uris = {
        attributes["uri-sans"].replace("${POD_NAMESPACE}", "a" * 63).replace("${POD_NAME}", name)
        for name in ("plumtree-benchmark-10-abcde", "plumtree-benchmark-11-abcde")
    }
    assert len({NodeId.parse(uri) for uri in uris}) == 2
    assert attributes["key-usages"].split(",") == [
        "digital signature",
        "server auth",
        "client auth",
    ]
    # The driver rejects ECDSA keys in its default encoding.
    assert (attributes["key-algorithm"], attributes["key-size"], attributes["key-encoding"]) == (
        "ECDSA",
        "256",
        "PKCS8",
    )
    assert attributes["fs-group"] == str(pod(objects)["securityContext"]["fsGroup"])
    issuers = [each for each in build(DIRECTORY / "cert-manager") if each["kind"] == "Issuer"]
    assert attributes["issuer-name"] in {each["metadata"]["name"] for each in issuers}


def test_cert_manager_issues_one_identity_per_pod():
    certificates = documents(DIRECTORY / "secrets" / "certificates.yaml")
    for each in certificates:
        assert set(each["spec"]) <= CERT_MANAGER_FIELDS["Certificate"]
        assert set(each["spec"]["privateKey"]) <= PRIVATE_KEY_FIELDS
        assert {"digital signature", "server auth", "client auth"} == set(each["spec"]["usages"])
    uris = [uri for each in certificates for uri in each["spec"]["uris"]]
    assert len({NodeId.parse(uri) for uri in uris}) == len(certificates) == len(uris)
    objects = build(DIRECTORY / "secrets")
    assert {each["spec"]["secretName"] for each in certificates} == secrets_of(objects)


def secrets_of(objects):
    (volume,) = [each for each in pod(objects)["volumes"] if each["name"] == "identity"]
    return {each["secret"]["name"] for each in volume["projected"]["sources"]}


def test_container_mounts_only_its_own_pods_secret():
    objects = build(DIRECTORY / "secrets")
    replicas = workload(objects)["spec"]["replicas"]
    assert secrets_of(objects) == {f"plumtree-{number}" for number in range(replicas)}
    container = node_container(objects)
    mounts = [each for each in container["volumeMounts"] if each["name"] == "identity"]
    paths = {each["mountPath"]: each["subPathExpr"] for each in mounts}
    env = environment(container)
    assert set(paths) == {env[f"PLUMTREE_{name}"] for name in ("CERT", "KEY", "CA")}
    assert all(path == f"$(POD_NAME)/{mount.split('/')[-1]}" for mount, path in paths.items())
    (volume,) = [each for each in pod(objects)["volumes"] if each["name"] == "identity"]
    for source in volume["projected"]["sources"]:
        name = source["secret"]["name"]
        items = {each["path"]: each["key"] for each in source["secret"]["items"]}
        assert items == {f"{name}/{key}": key for key in ("tls.crt", "tls.key", "ca.crt")}


@pytest.mark.slow
def test_script_creates_a_secret_per_pod_and_keeps_existing_ones(tmp_path):
    program = tmp_path / "plumtree-quic"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m plumtree_quic "$@"\n')
    program.chmod(0o700)

    def run_script(*pods):
        result = subprocess.run(
            [DIRECTORY / "secrets" / "certificates.sh", tmp_path / "ca", *pods],
            env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=True,
        )
        (tmp_path / "made.yaml").write_text(result.stdout)
        secrets = documents(tmp_path / "made.yaml")
        for each in secrets:
            kubernetes_validate.validate(each, "1.31", strict=True)
        return {
            each["metadata"]["name"]: [
                b64decode(each["data"][key])
                for key in ("tls.crt", "tls.key", "ca.crt", "ca.crl")
                if key in each["data"]
            ]
            for each in secrets
        }

    first = run_script("plumtree-0", "plumtree-1")
    again = run_script("plumtree-0", "plumtree-1", "plumtree-2")
    assert first.items() <= again.items()
    ids = {
        QuicConfig.from_pem(cert=cert, key=key, ca=ca).node_id for cert, key, ca in again.values()
    }
    assert ids == {f"spiffe://cluster.local/node/plumtree-{number}" for number in range(3)}
    crl_path = DevCa.open(tmp_path / "ca").revoke("plumtree-2")
    assert run_script("plumtree-0")["plumtree-0"][3] == crl_path.read_bytes()


@pytest.mark.parametrize(
    "wrong", [{"spiffeIdTemplate": "x"}, {"hint": 5}, {"podSelector": {"matchLabels": {"a": 1}}}]
)
def test_spire_schema_rejects_invalid_resources(wrong):
    good = one(build(DIRECTORY / "spire"), "ClusterSPIFFEID")
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate({**good, "spec": {**good["spec"], **wrong}}, SPIFFE_ID_SCHEMA)
    spec = {key: value for key, value in good["spec"].items() if key != "spiffeIDTemplate"}
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate({**good, "spec": spec}, SPIFFE_ID_SCHEMA)


def test_spire_gives_each_pod_its_own_identity():
    objects = build(DIRECTORY / "spire")
    spiffe_id = one(objects, "ClusterSPIFFEID")["spec"]
    labels = workload(objects)["spec"]["template"]["metadata"]["labels"]
    assert spiffe_id["podSelector"]["matchLabels"].items() <= labels.items()
    uris = {
        re.sub(
            r"\{\{ (\S+) \}\}",
            lambda found, pod=pod: {".TrustDomain": "prod", **pod}[found[1]],
            spiffe_id["spiffeIDTemplate"],
        )
        for pod in (
            {".PodMeta.Namespace": namespace, ".PodMeta.Name": name}
            for namespace in ("messages", "test")
            for name in ("plumtree-0", "plumtree-1")
        )
    }
    assert len({NodeId.parse(uri) for uri in uris}) == 4
    # A controller that has a class ignores resources without one.
    assert spiffe_id["className"]
    # The helper writes the files that the node reads, and must be able to overwrite them.
    helper = one(objects, "ConfigMap")["data"]["helper.conf"]
    written = dict(re.findall(r'^(\w+) = "?([^"\n]+)"?$', helper, re.MULTILINE))
    assert written["hint"] == spiffe_id["hint"]
    env = environment(node_container(objects))
    for key, name in (
        ("PLUMTREE_CERT", "svid_file_name"),
        ("PLUMTREE_KEY", "svid_key_file_name"),
        ("PLUMTREE_CA", "svid_bundle_file_name"),
    ):
        assert env[key] == f"{written['cert_dir']}/{written[name]}"
    assert written["key_file_mode"] == "0600"


# --- one identity for all pods ------------------------------------------------------------------


def test_only_the_autoscaler_sets_the_replica_count():
    objects = build(DIRECTORY / "autoscaling")
    controller, scaler = workload(objects), one(objects, "HorizontalPodAutoscaler")["spec"]
    assert scaler["scaleTargetRef"] == {
        "apiVersion": controller["apiVersion"],
        "kind": controller["kind"],
        "name": controller["metadata"]["name"],
    }
    assert "replicas" not in controller["spec"]


def test_shared_certificate_uses_instances_and_can_be_renewed():
    objects = build(DIRECTORY / "autoscaling")
    container = node_container(objects)
    env = environment(container)
    assert env["PLUMTREE_INSTANCE"] == "auto"
    (volume,) = [each for each in pod(objects)["volumes"] if each["name"] == "identity"]
    # The command in README.md creates this Secret.
    assert volume["secret"]["secretName"] == "plumtree"
    (mount,) = [each for each in container["volumeMounts"] if each["name"] == "identity"]
    # The kubelet does not update files that are mounted with subPath.
    assert not {"subPath", "subPathExpr"} & set(mount)
    for name, file in (("CERT", "tls.crt"), ("KEY", "tls.key"), ("CA", "ca.crt")):
        assert env[f"PLUMTREE_{name}"] == f"{mount['mountPath']}/{file}"


# --- jobs on the publishers' disks --------------------------------------------------------------


def test_workers_have_no_store_and_share_the_publishers_settings():
    publishers, workers = objects_of("workers"), objects_of(BILLING)
    kinds = [set(each) - {"name"} for each in pod(workers)["volumes"]]
    assert kinds == [{"emptyDir"}, {"configMap"}, {"csi"}]
    of_publishers, of_workers = (
        environment(node_container(each)) for each in (publishers, workers)
    )
    assert not Settings.read(of_workers).config.storage.enabled
    assert of_workers.pop("PLUMTREE_INSTANCE") == "auto"
    # Workers must be able to join when only the keepers are left.
    assert of_workers.pop("PLUMTREE_SEEDS") == of_publishers["PLUMTREE_SEEDS"] + ",keeper:7946"
    assert of_workers.items() <= of_publishers.items()
    certificates = []
    for objects in (publishers, workers):
        (volume,) = [each["csi"] for each in pod(objects)["volumes"] if "csi" in each]
        del volume["volumeAttributes"]["csi.cert-manager.io/uri-sans"]
        certificates.append(volume)
    assert certificates[0] == certificates[1]


@pytest.mark.slow
def test_network_policy_selects_both_workloads_and_each_selects_only_its_own_pods():
    publishers, workers = (workload(objects_of(each))["spec"] for each in ("workers", BILLING))
    network = one(objects_of("workers"), "NetworkPolicy")["spec"]
    for own, other in ((publishers, workers), (workers, publishers)):
        labels = own["template"]["metadata"]["labels"].items()
        assert network["podSelector"]["matchLabels"].items() <= labels
        assert own["selector"]["matchLabels"].items() <= labels
        assert not other["selector"]["matchLabels"].items() <= labels


@pytest.mark.parametrize("variant", [*NODE_VARIANTS, *KEEPERS, "confirmed/keeper"])
def test_state_volume_has_room_for_a_full_store_and_outbox(variant):
    objects = objects_of(variant)
    storage = Settings.read(environment(node_container(objects))).config.storage
    claims = workload(objects)["spec"].get("volumeClaimTemplates", ())
    volumes = [each for each in pod(objects)["volumes"] if each["name"] == "state"]
    (size,) = [
        *(each["spec"]["resources"]["requests"]["storage"] for each in claims),
        *(each["emptyDir"]["sizeLimit"] for each in volumes),
    ]
    needed = 2 * 1.7 * storage.max_bytes + 30e6  # from docs/sizing.md
    assert int(size.removesuffix("Gi")) << 30 > needed


# --- keepers ------------------------------------------------------------------------------------


def selects(selector, labels):
    expressions = selector.get("matchExpressions", ())
    assert all(each["operator"] == "In" for each in expressions)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(each["key"]) in each["values"] for each in expressions
    )


def pod_labels(variant):
    return workload(objects_of(variant))["spec"]["template"]["metadata"]["labels"]


def pod_selectors(objects):
    """Yield the selectors of the objects, except those of network policies."""
    for each in objects:
        if each["kind"] == "Service":
            yield {"matchLabels": each["spec"]["selector"]}
        elif each["kind"] in ("StatefulSet", "Deployment", "PodDisruptionBudget"):
            yield each["spec"]["selector"]
        elif each["kind"] == "ClusterSPIFFEID":
            yield each["spec"]["podSelector"]
    for term in pod(objects).get("affinity", {}).get("podAntiAffinity", {}).values():
        yield term[0]["podAffinityTerm"]["labelSelector"]


@pytest.mark.parametrize(
    ("keepers", "others"),
    [
        ("keepers/cert-manager", "cert-manager"),
        ("keepers/cert-manager", "workers"),
        ("keepers/cert-manager", BILLING),
        ("keepers/secrets", "secrets"),
        ("keepers/secrets", "autoscaling"),
        ("keepers/spire", "spire"),
    ],
)
def test_keepers_share_no_selector_or_object_with_the_other_pods(keepers, others):
    added, existing = objects_of(keepers), objects_of(others)
    own, other = pod_labels(keepers), pod_labels(others)
    assert all(selects(each, own) and not selects(each, other) for each in pod_selectors(added))
    assert not any(selects(each, own) for each in pod_selectors(existing))
    assert not set(map(identity, added)) & set(map(identity, existing))


@pytest.mark.slow
def test_keepers_network_policy_extends_the_common_one_to_both_kinds_of_pod():
    common = one(build(DIRECTORY / "common"), "NetworkPolicy")["spec"]
    added = one(build(DIRECTORY / "keepers" / "base"), "NetworkPolicy")["spec"]
    members = added["podSelector"]
    assert all(selects(members, pod_labels(each)) for each in SERVICES)
    assert not selects(members, {"app.kubernetes.io/name": "other"})
    common["podSelector"] = members
    common["ingress"][0]["from"] = [{"podSelector": members}]
    common["egress"][0]["to"] = [{"podSelector": members}]
    assert added == common


@pytest.mark.parametrize("variant", KEEPERS)
def test_keepers_have_stable_names_and_admit_only_publishers_without_a_declaration(variant):
    objects = objects_of(variant)
    assert workload(objects)["spec"]["replicas"] == 3
    env = environment(node_container(objects), "keeper-2")
    assert env["PLUMTREE_INSTANCE"] == "keeper-2"
    settings = Settings.read(env)
    assert settings.config.storage.enabled
    (declared,) = parse_keep_for(settings.node.keep_for)
    prefix = "/node" if variant == "keepers/secrets" else "/messages/node"
    assert declared.replicas == (f"{prefix}/billing",)
    assert declared.publishers == (f"{prefix}/web",)


def test_workers_variant_adds_keepers_and_leaves_the_publishers_declaration_alone():
    objects = build(DIRECTORY / "workers")
    assert all(each in objects for each in objects_of("keepers/cert-manager"))
    env = environment(node_container(objects_of("workers")))
    assert env["PLUMTREE_KEEP_FOR"] == "billing:/*/node/billing:charges"
    assert "PLUMTREE_INSTANCE" not in env


def test_csi_driver_gives_all_keepers_one_identity():
    keepers, others = (
        pod(objects_of(each))["volumes"] for each in ("keepers/cert-manager", "cert-manager")
    )
    key = "csi.cert-manager.io/uri-sans"
    uri = Template(keepers[-1]["csi"]["volumeAttributes"].pop(key))
    assert uri.substitute(POD_NAMESPACE="messages") == "spiffe://cluster.local/messages/node/keeper"
    del others[-1]["csi"]["volumeAttributes"][key]
    assert keepers == others


def test_spire_gives_all_keepers_one_identity():
    keepers, others = objects_of("keepers/spire"), objects_of("spire")
    own, other = (one(each, "ClusterSPIFFEID")["spec"] for each in (keepers, others))
    template = other["spiffeIDTemplate"].replace("{{ .PodMeta.Name }}", "keeper")
    assert own == other | {"spiffeIDTemplate": template, "podSelector": own["podSelector"]}
    for key in ("initContainers", "volumes"):
        assert pod(keepers)[key] == pod(others)[key]
    assert pod(keepers)["containers"][1:] == pod(others)["containers"][1:]
    assert node_container(keepers)["volumeMounts"] == node_container(others)["volumeMounts"]


def test_keepers_share_one_secret_that_can_be_renewed():
    objects = objects_of("keepers/secrets")
    (certificate,) = documents(DIRECTORY / "keepers" / "secrets" / "certificate.yaml")
    (volume,) = [each for each in pod(objects)["volumes"] if each["name"] == "identity"]
    other, *_ = documents(DIRECTORY / "secrets" / "certificates.yaml")
    # certificates.sh derives the identity from the Secret's name in the same way.
    name = volume["secret"]["secretName"]
    uris = [f"spiffe://cluster.local/node/{name}"]
    assert certificate["spec"] == other["spec"] | {"secretName": name, "uris": uris}
    mount = {"name": "identity", "mountPath": "/identity", "readOnly": True}
    assert mount in node_container(objects)["volumeMounts"]


# --- confirmed jobs -----------------------------------------------------------------------------


def confirmed(kind):
    """Return the specifications of the "confirmed" variant's objects of one kind, by name."""
    objects = build(DIRECTORY / "confirmed")
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] == kind}


def confirmed_workloads(selector):
    return {each for each in CONFIRMED if selects(selector, pod_labels(each))}


def test_confirmed_variant_changes_only_the_keepers_update_strategy():
    expected = workload(objects_of("keepers/cert-manager"))["spec"]
    assert "updateStrategy" not in expected
    expected["updateStrategy"] = {"type": "OnDelete", "rollingUpdate": None}
    assert confirmed("StatefulSet") == {"keeper": expected}


def test_confirmed_variants_queue_matches_the_keepers_declaration(monkeypatch):
    env = environment(node_container(objects_of("confirmed/keeper")))
    monkeypatch.setenv("POD_NAMESPACE", env["POD_NAMESPACE"])
    queue = runpy.run_path(DIRECTORY / "confirmed" / "shop.py")["CHARGES"]
    assert queue.keep_for == env["PLUMTREE_KEEP_FOR"]


@pytest.mark.slow
def test_confirmed_variants_selectors_match_only_their_own_workloads():
    for kind in ("StatefulSet", "Deployment", "PodDisruptionBudget"):
        for name, spec in confirmed(kind).items():
            assert confirmed_workloads(spec["selector"]) == {f"confirmed/{name}"}
    for variant in CONFIRMED:
        ((term,),) = pod(objects_of(variant))["affinity"]["podAntiAffinity"].values()
        assert confirmed_workloads(term["podAffinityTerm"]["labelSelector"]) == {variant}
    assert {
        name: confirmed_workloads({"matchLabels": spec["selector"]})
        for name, spec in confirmed("Service").items()
    } == {
        "web": {"confirmed/web"},
        "keeper": {"confirmed/keeper"},
        "plumtree": set(CONFIRMED_DEPLOYMENTS),
    }


@pytest.mark.slow
def test_api_has_a_service_and_is_the_only_port_that_the_network_policies_block():
    ports = {each["name"]: each for each in node_container(objects_of("confirmed/web"))["ports"]}
    (service_port,) = confirmed("Service")["web"]["ports"]
    assert ports.pop(service_port["targetPort"])["containerPort"] == service_port["port"]
    policies = confirmed("NetworkPolicy")
    assert confirmed_workloads(policies["keeper"]["podSelector"]) == set(CONFIRMED)
    opened = {
        (port["port"], port["protocol"])
        for policy in policies.values()
        for rule in policy["ingress"]
        for port in rule["ports"]
    }
    assert opened == {(each["containerPort"], each["protocol"]) for each in ports.values()}


@pytest.mark.parametrize("variant", CONFIRMED_DEPLOYMENTS)
def test_confirmed_deployments_have_no_store_and_time_to_shut_down(variant):
    objects = objects_of(variant)
    container = node_container(objects)
    env = environment(container)
    settings = Settings.read(env)
    assert not settings.config.storage.enabled
    assert env["PLUMTREE_SEEDS"] == "keeper:7946"
    assert env["PLUMTREE_INSTANCE"] == "auto"
    needed_s = settings.config.shutdown_timeout
    if "lifecycle" in container:
        _, delay_s = container["lifecycle"]["preStop"]["exec"]["command"]
        needed_s += int(delay_s)
    assert pod(objects)["terminationGracePeriodSeconds"] > needed_s


@pytest.mark.parametrize("variant", CONFIRMED_DEPLOYMENTS)
def test_confirmed_deployments_get_certificates_like_the_keepers(variant):
    own, keepers = (
        pod(objects_of(each))["volumes"][-1]["csi"] for each in (variant, "confirmed/keeper")
    )
    name = variant.removeprefix("confirmed/")
    uri = f"spiffe://cluster.local/${{POD_NAMESPACE}}/node/{name}"
    keepers["volumeAttributes"]["csi.cert-manager.io/uri-sans"] = uri
    assert own == keepers


# --- the benchmark ------------------------------------------------------------------------------


def test_benchmark_runs_as_many_pods_as_it_waits_for():
    objects = build(DIRECTORY / "benchmark")
    job = workload(objects)["spec"]
    assert job["completionMode"] == "Indexed"
    assert f"--nodes={job['completions']}" in node_container(objects)["args"]
    assert job["parallelism"] == job["completions"]
