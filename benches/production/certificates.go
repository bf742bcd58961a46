package main

// The certificates for mTLS.

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"time"
)

// writeCertificates writes NAME.crt and NAME.key for a CA, the members and the user root. Keys are RSA 2048, as kubeadm's.
func writeCertificates(dir string) error {
	var ca *x509.Certificate
	var caKey *rsa.PrivateKey
	for _, name := range []string{"ca", "member", "root"} {
		key, err := rsa.GenerateKey(rand.Reader, 2048)
		if err != nil {
			return err
		}
		template := &x509.Certificate{
			Subject:               pkix.Name{CommonName: name},
			NotBefore:             time.Now().Add(-time.Hour),
			NotAfter:              time.Now().AddDate(0, 1, 0),
			BasicConstraintsValid: true,
		}
		if ca == nil {
			template.IsCA, template.KeyUsage = true, x509.KeyUsageCertSign
			ca, caKey = template, key
		} else {
			template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
			template.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
		}
		der, err := x509.CreateCertificate(rand.Reader, template, ca, key.Public(), caKey)
		if err != nil {
			return err
		}
		path := filepath.Join(dir, name)
		if err := errors.Join(writePEM(path+".crt", "CERTIFICATE", der),
			writePEM(path+".key", "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key))); err != nil {
			return err
		}
	}
	return nil
}

func writePEM(path, kind string, der []byte) error {
	return os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
}
