# Points saved claims and their PersistentVolumes at restored or promoted volumes, which have new UUIDs.
# See docs/protection/platform-runbooks.md.
#
#   jq --slurpfile ashlar volumes.json -f rebind.jq claims.json | kubectl create -f -
#
# claims.json is from `kubectl get pvc,pv -o json`, and volumes.json from `ashlar volume list --output json`. The output
# has each claim of Ashlar's driver with its PersistentVolume. If the volume of one claim is missing, there is no output.

# Removes what belongs to the former object. Kubernetes would take a claim that says that it is bound for a lost one.
def renewed:
  del(.status, .spec.claimRef.uid, .spec.claimRef.resourceVersion, .spec.dataSource, .spec.dataSourceRef)
  | .metadata |= with_entries(select(.key | IN("name", "namespace", "labels")));

# The name of a volume ends with that of its PersistentVolume.
def uuid_for($claim):
  [$ashlar[0].volumes[] | select(.name | endswith($claim.spec.volumeName)) | .id]
  | if length == 1 then .[0] else
      error("Ashlar has \(length) volumes for the claim \($claim.metadata.name), whose names end in \($claim.spec.volumeName)")
    end;

(.items | map(select(.kind == "PersistentVolume" and .spec.csi.driver == "csi.ashlar.io")) | INDEX(.metadata.name)) as $volumes
| { apiVersion: "v1", kind: "List", items: [
    .items[] | select(.kind == "PersistentVolumeClaim") | . as $claim
    | $volumes[.spec.volumeName // ""] // empty
    # With this annotation, the driver deletes the volume together with its claim, as before.
    | (renewed | .metadata.annotations["pv.kubernetes.io/provisioned-by"] = "csi.ashlar.io"
       | .spec.csi.volumeHandle = uuid_for($claim)),
      ($claim | renewed)
  ] }
