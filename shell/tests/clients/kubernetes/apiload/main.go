// Starts an API server on some endpoints, and counts its bad requests: those that fail, or take more than two seconds.
//
// Its arguments are the API server's program, the endpoints, and a folder for its files. Each of eight resources gets a
// create, a patch, a get and a list every second. The program prints "ready" once they do. For each duration on its
// standard input, it then prints how many requests that began in that time were bad, and how many there were.
package main

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	resources = 8
	limit     = 2 * time.Second
)

const kubeconfig = `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
	"contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
	"clusters": [{"name": "c", "cluster": {"server": "%s", "certificate-authority": "own.pem"}}],
	"users": [{"name": "c", "user": {"client-certificate": "own.pem", "client-key": "own.pem"}}]}`

const definition = `{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
	"metadata": {"name": "r%[1]ds.example.com"},
	"spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "r%[1]ds", "kind": "R%[1]d"},
		"versions": [{"name": "v1", "served": true, "storage": true,
			"schema": {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}}]}}`

// Features that would need a main API server are turned off.
const flags = `--bind-address=127.0.0.1 --tls-cert-file=own.pem --tls-private-key-file=own.pem --client-ca-file=own.pem
	--kubeconfig=kubeconfig --authentication-kubeconfig=kubeconfig --authorization-kubeconfig=kubeconfig
	--authentication-skip-lookup --enable-priority-and-fairness=false
	--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook,MutatingAdmissionPolicy,ValidatingAdmissionPolicy`

type server struct {
	url    string
	client http.Client
}

type counts struct{ bad, all atomic.Int64 }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// One certificate serves as the authority, and for both the server and its administrator.
func certificate() []byte {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		Subject:  pkix.Name{CommonName: "load", Organization: []string{"system:masters"}},
		NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true,
	}
	signed := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	return append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}),
		pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: must(x509.MarshalECPrivateKey(key))})...)
}

func start(program, endpoints string) *server {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	listener.Close()
	url, own, roots := "https://"+listener.Addr().String(), certificate(), x509.NewCertPool()
	must(0, os.WriteFile("own.pem", own, 0o600))
	must(0, os.WriteFile("kubeconfig", fmt.Appendf(nil, kubeconfig, url), 0o600))
	port := fmt.Sprint("--secure-port=", listener.Addr().(*net.TCPAddr).Port)
	process := exec.Command(program, append(strings.Fields(flags), port, "--etcd-servers="+endpoints)...)
	process.Stderr = must(os.Create("apiserver.log"))
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, process.Start())
	roots.AppendCertsFromPEM(own)
	config := &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{must(tls.X509KeyPair(own, own))}}
	return &server{url, http.Client{Timeout: limit, Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true}}}
}

// Returns the status, or 0 if there is no response in time.
func (s *server) call(method, path, body string) int {
	request := must(http.NewRequest(method, s.url+path, strings.NewReader(body)))
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := s.client.Do(request)
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return 0
	}
	return response.StatusCode
}

func (s *server) create(path, body string) {
	for deadline := time.Now().Add(2 * time.Minute); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		if status := s.call("POST", path, body); status == http.StatusCreated || status == http.StatusConflict {
			return
		}
	}
	panic("cannot create " + body)
}

func path(resource int) string {
	return fmt.Sprintf("/apis/example.com/v1/r%ds", resource)
}

func object(resource, number int) string {
	return fmt.Sprintf(`{"apiVersion": "example.com/v1", "kind": "R%d", "metadata": {"name": "o%d"}}`, resource, number)
}

// No request waits for an earlier one.
func (s *server) load(current *atomic.Pointer[counts]) {
	for number, tick := 1, time.Tick(time.Second/resources/4); ; number++ {
		<-tick
		resource, counted := number/4%resources, current.Load()
		request := [][3]string{
			{"POST", "", object(resource, number)},
			{"PATCH", "/o0", fmt.Sprintf(`{"size": %d}`, number)},
			{"GET", "/o0", ""},
			{"GET", "", ""},
		}[number%4]
		counted.all.Add(1)
		go func() {
			if s.call(request[0], path(resource)+request[1], request[2])/100 != 2 {
				counted.bad.Add(1)
			}
		}()
	}
}

func main() {
	// The API server is killed when the thread ends that has started it.
	runtime.LockOSThread()
	program := must(filepath.Abs(os.Args[1]))
	must(0, os.Chdir(os.Args[3]))
	s := start(program, os.Args[2])
	for resource := range resources {
		s.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", fmt.Sprintf(definition, resource))
	}
	for resource := range resources {
		s.create(path(resource), object(resource, 0))
	}
	var current atomic.Pointer[counts]
	current.Store(new(counts))
	go s.load(&current)
	// The API server delays creates for five seconds after a resource has been defined.
	time.Sleep(5 * time.Second)
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		current.Store(new(counts))
		time.Sleep(must(time.ParseDuration(lines.Text())))
		counted := current.Swap(new(counts))
		time.Sleep(limit + 100*time.Millisecond)
		fmt.Println(counted.bad.Load(), counted.all.Load())
	}
}
