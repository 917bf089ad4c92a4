import numpy
import penstock

client = penstock.Client("penstock-data/cluster.toml")
client.makedirs("/samples", exist_ok=True)
with client.open("/samples/1", "wb") as file:
    file.write(numpy.arange(100_000, dtype="float32"))

# Reads many ranges of one or several files at the same time, directly into an array.
batch = numpy.empty((64, 100), dtype="float32")
client.read_ranges_into(("/samples/1", 4000 * index, row) for index, row in enumerate(batch))
print(client.listdir("/samples"), batch[63, :3])
