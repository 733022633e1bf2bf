"""Before-images: their bytes, and how many of them each space keeps."""
