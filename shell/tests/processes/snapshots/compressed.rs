//! Snapshots that were compressed by the tools of Gardener and RKE, which use Go's standard library.

use super::*;

/// Compresses the file `snapshot` in every format.
const PROGRAM: &str = r#"package main

import ("archive/zip"; "compress/gzip"; "compress/lzw"; "compress/zlib"; "io"; "os")

func main() {
    snapshot, _ := os.ReadFile("snapshot")
    create := func(name string) io.Writer { file, _ := os.Create(name); return file }
    for _, to := range []io.WriteCloser{gzip.NewWriter(create("gz")), zlib.NewWriter(create("zlib")), lzw.NewWriter(create("Z"), lzw.LSB, 8)} {
        to.Write(snapshot)
        to.Close()
    }
    archive := zip.NewWriter(create("zip"))
    state, _ := archive.Create("/etc/kubernetes/cluster.rkestate")
    state.Write(make([]byte, 2*len(snapshot)))
    entry, _ := archive.Create("/backup/snapshot")
    entry.Write(snapshot)
    archive.Close()
}
"#;

#[tokio::test]
#[ignore = "needs Go"]
async fn compressed_snapshots_are_restored_and_damaged_ones_are_not() {
    let (folder, server) = (Folder::new(), started(&program_under_test(), &[]));
    fill(&server, "k", 50, 5000, 0).await;
    folder.save(&server, "snapshot").await;
    std::fs::write(folder.path("compress.go"), PROGRAM).unwrap();
    let compressed = Command::new("go")
        .args(["run", "compress.go"])
        .current_dir(folder.path(""))
        .status();
    assert!(compressed.unwrap().success());
    for name in ["gz", "zlib", "Z", "zip"] {
        assert_eq!(
            hash(&folder.restored(name).await, 0).await,
            hash(&server, 0).await,
            "{name}"
        );
        let bytes = std::fs::read(folder.path(name)).unwrap();
        std::fs::write(folder.path(name), &bytes[..bytes.len() - 30]).unwrap();
        folder.fails(
            &format!("snapshot restore {name}"),
            &format!("{name}: cannot unpack"),
        );
    }
}
