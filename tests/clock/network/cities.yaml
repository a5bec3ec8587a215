# three cities and an exchange: cycles, unlike directions and a shared medium
directed: true
hosts:
  europe: [paris, rome]
  america: [boston]
switches: [atlantic]
links:
  - {from: paris, to: rome, bandwidth: 1Gbit/s, latency: 10ms}
  - {from: rome, to: paris, bandwidth: 500Mbit/s, latency: 12ms}
  - {from: paris, to: atlantic, bandwidth: 400Mbit/s, latency: 5ms}
  - {from: atlantic, to: paris, bandwidth: 400Mbit/s, latency: 5ms}
  - {from: rome, to: atlantic, bandwidth: 100Mbit/s, latency: 30ms}
  - {from: atlantic, to: rome, bandwidth: 100Mbit/s, latency: 30ms}
  - {from: atlantic, to: boston, bandwidth: 50Mbit/s, latency: 40ms, duplex: half, name: cable}
  - {from: boston, to: atlantic, bandwidth: 50Mbit/s, latency: 40ms, duplex: half, name: cable}
