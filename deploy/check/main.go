// Checks the files of deploy/ with the libraries that know their formats. compose-go reads the Compose file, and Helm
// renders the chart. The types of the Kubernetes API and of Grafana's dashboards refuse fields that they do not know.
//
//	cd deploy/check && go run .
//	go run . render ../helm/quorate RELEASE [VALUE=...]   # prints what Helm installs
package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sort"
	"strings"

	"github.com/compose-spec/compose-go/v2/cli"
	"github.com/grafana/grafana-foundation-sdk/go/cog/plugins"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"helm.sh/helm/v4/pkg/chart/common"
	commonutil "helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	"helm.sh/helm/v4/pkg/engine"
	"helm.sh/helm/v4/pkg/strvals"
	admissionv1 "k8s.io/api/admissionregistration/v1"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"
)

const chart = "../helm/quorate"

// Values with which the chart is rendered, one set a line.
var settings = [][]string{
	{},
	{"nameOverride=etcd"},
	{"podSecurityContext.enabled=false", "containerSecurityContext.enabled=false", "persistence.selector.matchLabels.a=b"},
	{"replicaCount=1", "persistence.enabled=false", "pdb.create=false"},
	{"auth.client.secureTransport=true", "auth.client.existingSecret=c", "auth.client.enableAuthentication=true",
		"auth.peer.secureTransport=true", "auth.peer.existingSecret=p", "auth.peer.enableAuthentication=true",
		"auth.token.privateKey.existingSecret=t"},
	{"auth.peer.secureTransport=true", "auth.peer.existingSecret=p", "auth.peer.caFilename=ca.pem",
		"persistence.storageClass=-"},
	{"metrics.podMonitor.enabled=true", "metrics.prometheusRule.enabled=true"},
}

func main() {
	var err error
	if len(os.Args) > 3 && os.Args[1] == "render" {
		var text string
		text, err = render(os.Args[2], os.Args[3], os.Args[4:])
		fmt.Print(text)
	} else {
		err = all()
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func all() error {
	if err := compose("../compose/compose.yml"); err != nil {
		return err
	}
	if err := dashboards(); err != nil {
		return err
	}
	// The part of a pod that kubeadm merges into its own.
	for _, file := range []string{"kubeadm/patches/etcd.yaml", "kubeadm/patches-existing/etcd.yaml", "kubeadm/limits/etcd-limits.yaml"} {
		patch, err := os.ReadFile("../" + file)
		if err != nil {
			return err
		}
		if err := yaml.UnmarshalStrict(patch, &corev1.Pod{}); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	for _, file := range []string{"kubeadm/etcd.yaml", "kubernetes/proxy.yaml"} {
		text, err := os.ReadFile("../" + file)
		if err != nil {
			return err
		}
		count, err := objects(string(text))
		if err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
		fmt.Printf("%s: %d objects\n", file, count)
	}
	for _, values := range settings {
		text, err := render(chart, "check", values)
		if err != nil {
			return fmt.Errorf("%v: %w", values, err)
		}
		count, err := objects(text)
		if err != nil {
			return fmt.Errorf("%v: %w", values, err)
		}
		fmt.Printf("helm/quorate %v: %d objects\n", values, count)
	}
	return nil
}

func compose(file string) error {
	options, err := cli.NewProjectOptions([]string{file}, cli.WithName("quorate"))
	if err != nil {
		return err
	}
	project, err := options.LoadProject(context.Background())
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	fmt.Printf("compose/compose.yml: services %v\n", project.ServiceNames())
	return nil
}

func dashboards() error {
	plugins.RegisterDefaultPlugins()
	files, err := filepath.Glob("../grafana/*.json")
	if err != nil {
		return err
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		var read dashboard.Dashboard
		// Without a fault, this is an error without a text.
		if err := read.UnmarshalJSONStrict(text); err != nil && err.Error() != "" {
			return fmt.Errorf("%s: %w", file, err)
		}
		fmt.Printf("grafana/%s: %d panels\n", filepath.Base(file), len(read.Panels))
	}
	return nil
}

// Renders a chart as `helm template RELEASE DIR --set VALUE=...` does.
func render(dir, release string, set []string) (string, error) {
	loaded, err := loader.Load(dir)
	if err != nil {
		return "", err
	}
	values := map[string]any{}
	for _, value := range set {
		if err := strvals.ParseInto(value, values); err != nil {
			return "", err
		}
	}
	if err := chartutil.ProcessDependencies(loaded, values); err != nil {
		return "", err
	}
	options := common.ReleaseOptions{Name: release, Namespace: "default", IsInstall: true}
	all, err := commonutil.ToRenderValues(loaded, values, options, common.DefaultCapabilities)
	if err != nil {
		return "", err
	}
	files, err := engine.Render(loaded, all)
	if err != nil {
		return "", err
	}
	var names []string
	for name, text := range files {
		if strings.HasSuffix(name, ".yaml") && strings.TrimSpace(text) != "" {
			names = append(names, name)
		}
	}
	sort.Strings(names)
	var text strings.Builder
	for _, name := range names {
		fmt.Fprintf(&text, "# %s\n%s\n---\n", name, strings.TrimSpace(files[name]))
	}
	return text.String(), nil
}

// Reads all objects of a file, and counts them.
func objects(text string) (int, error) {
	count := 0
	for one := range strings.SplitSeq(text, "\n---\n") {
		if strings.TrimSpace(one) == "" {
			continue
		}
		if err := object(one); err != nil {
			return count, fmt.Errorf("%w\n%s", err, one)
		}
		count++
	}
	return count, nil
}

// Reads an object of Kubernetes into its type.
func object(text string) error {
	var head struct {
		Kind string `json:"kind"`
	}
	if err := yaml.Unmarshal([]byte(text), &head); err != nil {
		return err
	}
	into := map[string]any{
		"ConfigMap":           &corev1.ConfigMap{},
		"DaemonSet":           &appsv1.DaemonSet{},
		"Pod":                 &corev1.Pod{},
		"PodDisruptionBudget": &policyv1.PodDisruptionBudget{},
		"Role":                &rbacv1.Role{},
		"RoleBinding":         &rbacv1.RoleBinding{},
		"Secret":              &corev1.Secret{},
		"Service":             &corev1.Service{},
		"ServiceAccount":      &corev1.ServiceAccount{},
		"StatefulSet":         &appsv1.StatefulSet{},
		// The guard of rolling updates.
		"ValidatingAdmissionPolicy":        &admissionv1.ValidatingAdmissionPolicy{},
		"ValidatingAdmissionPolicyBinding": &admissionv1.ValidatingAdmissionPolicyBinding{},
		// Those of the Prometheus operator.
		"PodMonitor":     &map[string]any{},
		"PrometheusRule": &map[string]any{},
	}[head.Kind]
	if into == nil {
		return fmt.Errorf("an object of kind %q", head.Kind)
	}
	if err := yaml.UnmarshalStrict([]byte(text), into); err != nil {
		return err
	}
	set, isSet := into.(*appsv1.StatefulSet)
	if isSet && set.Spec.Template.Spec.ServiceAccountName == "" {
		return fmt.Errorf("the pods name no service account, so an upgrade keeps the account of the release before")
	}
	return nil
}
