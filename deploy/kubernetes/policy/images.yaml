# Admits lastgood pods only if their image has a signature, a signed bill of materials, and a signed scan from the last
# week without severe vulnerabilities. Requires Kyverno 1.17 or later. deploy/kubernetes/policy/README.md explains how to create these.
apiVersion: policies.kyverno.io/v1
kind: ImageValidatingPolicy
metadata:
  name: lastgood-images
spec:
  validationActions: [Deny]
  failurePolicy: Fail
  webhookConfiguration: {timeoutSeconds: 30}
  evaluation: {background: {enabled: false}}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE, UPDATE]}
  matchImageReferences:
    - {glob: "lastgood:*"}
    - {glob: "*/lastgood:*"}
    - {glob: "*/lastgood@*"}
  validationConfigurations: {required: true, mutateDigest: true, verifyDigest: true}
  attestors:
    - name: signer
      cosign:
        key:
          # Replace this with the contents of your cosign.pub.
          data: |
            -----BEGIN PUBLIC KEY-----
            …
            -----END PUBLIC KEY-----
        ctlog: {url: "https://rekor.sigstore.dev"}
  attestations:
    - name: bom
      intoto: {type: https://cyclonedx.org/bom}
    - name: scan
      intoto: {type: https://cosign.sigstore.dev/attestation/vuln/v1}
  validations:
    - message: the image has no valid signature
      expression: >-
        (images.containers + images.initContainers)
        .all(image, verifyImageSignatures(image, [attestors.signer]) > 0)
    - message: the image has no signed bill of materials
      expression: >-
        (images.containers + images.initContainers)
        .all(image, verifyAttestationSignatures(image, attestations.bom, [attestors.signer]) > 0)
    - message: the image has no signed scan
      expression: >-
        (images.containers + images.initContainers)
        .all(image, verifyAttestationSignatures(image, attestations.scan, [attestors.signer]) > 0)
    - message: the last scan of the image is older than a week
      expression: >-
        (images.containers + images.initContainers)
        .all(image, time.now() - timestamp(extractPayload(image, attestations.scan).predicate.metadata.scanFinishedOn)
        < duration('168h'))
    - message: the last scan of the image found a fault of severity high or critical
      expression: >-
        (images.containers + images.initContainers)
        .all(image, extractPayload(image, attestations.scan).predicate.scanner.result.Results
        .all(part, !has(part.Vulnerabilities)
        || part.Vulnerabilities.all(fault, !(fault.Severity in ['HIGH', 'CRITICAL']))))
